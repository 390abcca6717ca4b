"""The commands that actorjobs adds to `manage.py`."""
