"""The interface that each database implements, and the shared row mapping."""
