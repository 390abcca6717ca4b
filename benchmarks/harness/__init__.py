"""What runs a benchmark: processes, servers, workloads and trials."""
