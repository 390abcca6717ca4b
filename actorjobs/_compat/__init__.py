"""Every use of another library's internals, including the standard library's.

Each use states why no public API will do, and has a test in
`tests/compat`. A changed internal must never disable a guarantee
silently, so let the error propagate or log a warning.

If the worker can continue, use `@fallback` or `warn_incompatible`, which log the
consequence once. A module here may import an optional library, so the package is never
preloaded.
"""
