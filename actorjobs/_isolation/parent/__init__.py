"""The code that manages child processes from the worker."""
