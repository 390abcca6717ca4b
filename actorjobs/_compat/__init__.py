"""Every use of another library's internals, including the standard library's.

Each use states why no public API will do, and has a test in
`tests/compatibility/internals`. A changed internal must never disable a guarantee
silently, so let the error propagate or log a warning.
"""
