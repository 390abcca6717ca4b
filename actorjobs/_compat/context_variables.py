"""The context variables of other libraries, which are private but can be found by name."""

SHARED_WITH_INLINE_HANDLERS = ("asgiref.local", "flask.app_ctx", "current_context")
"""These hold the thread of a Django test, Flask's application context, and OpenTelemetry's span."""
