"""Mutation testing of the core with Cosmic Ray. See docs/dev/mutation-testing.md."""
