"""What operators change: runs, the audit log, personal data, keys, sessions."""
