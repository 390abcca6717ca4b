"""SAQ, which only the throughput suite measures."""
