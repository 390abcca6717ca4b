"""Administration: runs, the audit log, personal data, keys and sessions."""
