"""The `Runtime` class and the session that connects its components.

A Django process that is not a worker opens no session. `DjangoRuntime` instead uses
`framework_client`, which has the same dispatch pipeline and admin API, but groups no
commits and leaves dependencies to the workers' sweep. The `ThreadBridge` in
`_support/framework_hooks.py` moves its calls to the thread that has the connection.
"""
