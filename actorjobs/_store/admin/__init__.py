"""Storage for administration: runs, the audit log, personal data, keys and sessions."""
