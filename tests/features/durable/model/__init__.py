"""The randomized test of the journal model."""
