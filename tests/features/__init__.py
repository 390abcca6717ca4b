"""Each feature, end to end, on a virtual clock."""
