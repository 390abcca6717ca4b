"""An empty models module, which Django requires to send `post_migrate` to an app."""
