"""Storage for administration: runs, error groups, the audit log, personal data, keys and sessions."""
