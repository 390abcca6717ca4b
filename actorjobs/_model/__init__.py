"""Value types and pure decision logic, with no I/O."""
