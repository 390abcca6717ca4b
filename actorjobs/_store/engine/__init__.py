"""Insert, claim, settle and lease. Imports no feature."""
