"""Batches, alone and with chains."""
