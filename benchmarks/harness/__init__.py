"""The benchmark harness: processes, servers, workloads and trials."""
