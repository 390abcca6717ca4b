"""Concurrency limits, rate limits, circuit breakers and fair queueing.

Due runs are grouped into partitions (`_jobs/partition_key.py`). All runs in a partition
have the same priority, fairness key, and limit keys, so checking the first run is
enough. A claim (`claims`) takes three steps, each for all partitions together:

1. Seek from one partition to the next in the index of due runs.
2. Lock the rows of those partitions' limit keys (`keys`).
3. Count the running runs with those keys, and claim as many more as the limits allow.

On MariaDB and MySQL, a claim also writes every key that it uses, because Galera
replicates writes but not locks.

On PostgreSQL, if the last scan found a *sole partition* with only concurrency limits,
the next claim first tries all three steps in one round trip. If the queue has other due
runs, a full claim follows.

Three features build on partitions:

- For `Rate(cost=)`, a claim reads the cost of each candidate, and stops at the first run
  that a key cannot afford (`budgets`).
- For `Ordered`, a claim takes only the head of each key (`ordering`). The head is the
  earliest run in either of two indexes. The first is on `order_key`, a column that
  outlasts the partition key. The second sorts retried, replayed, and rescheduled runs
  by their recorded position (`positions`), along with the dead letters that hold their
  key. A head does not start while an older due run lacks its key (`order_keys`).
- In a chunk, the claim of the first run carries the others as `followers`, so limits
  and pools count one call (`chunks`).
"""
