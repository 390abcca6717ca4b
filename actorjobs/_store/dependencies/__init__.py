"""The graph of runs: dependencies, batches and successors."""
