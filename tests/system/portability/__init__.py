"""End-to-end tests that run unchanged on Windows. See `scripts/test --windows`."""
