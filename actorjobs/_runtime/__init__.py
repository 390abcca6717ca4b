"""The `Runtime` class and the session that connects its components."""
