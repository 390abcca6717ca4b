"""The interface that each database implements, and the row mapping that all of them share."""
