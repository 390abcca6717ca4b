"""The benchmarks' drivers and checkers."""
