"""Django management support."""
