"""Concurrency limits, rate limits, circuit breakers and fair queueing.

Due runs are grouped into partitions (`_jobs/limits/partition_key.py`). All runs in a partition
have the same priority, fairness key, and limit keys, so checking the first run is
enough. Limits with the same key form one `Rule`, as a job's `Rate` and `Concurrency` do
by default. A run with several keys starts only if all of them have capacity.

A claim is one transaction, `PartitionClaimer.claim` in `claims.py`. It takes these steps,
each for all partitions together. The names in parentheses are methods of `PartitionSql`
(`sql/limits.py`). Each database has their complete statements in its own file, such
as `backends/postgres/limits.py`.

1. `cursor.py` seeks from one partition to the next in the index of due runs
   (`find_partitions`). From time to time, `placement.py` moves the due runs that have no
   partition yet into theirs (`lock_due`). If many partitions wait for a limit, `finder.py`
   lists only the others, from the `waitlist` in memory.
2. `keys.py` locks the rows of those partitions' limit keys (`lock_keys`), which serializes
   the claims that share a key. It then counts the running runs (`count_running`).
3. `limiter.py` computes the capacity of each key from its rule, its stored state, and that
   count. The capacity of a partition is the lowest capacity among its keys.
4. If only one partition has capacity, its first runs are claimed (`claim_first`).
   Otherwise, `fairness.py` chooses among the first runs of several (`find_first`), and
   `sql/claim_by_id.py` claims the chosen runs. Each is subtracted from all of its keys, so
   partitions that share a key cannot exceed it together.
5. `claims.py` releases any run whose limits have changed (`undo_claim`). `versions.py`
   decides whose limits apply during a deploy.
6. `keys.py` writes the new state of rate limits and circuit breakers (`save_keys`), and the
   commit releases the locks. On MariaDB and MySQL, it writes every key that was used,
   because Galera replicates writes but not locks.

On PostgreSQL, if the last scan found a *sole partition* with only concurrency limits,
the next claim first tries steps 2 to 4 in one round trip (`claim_sole_partition`). If the
queue has other due runs, a full claim follows.

A claim that takes a queue's only run is not followed by another, unless it has used up a
rate limit and needs a timer. When a run settles, its worker wakes only the queues that
share its concurrency, order, or breaker keys (`Partitions.find_unblocked_queues`).

Outside claims, `breakers.py` records the outcomes of attempts, `pauses.py` stores the
pauses that handlers ask for, and `overrides.py` stores the limits that operators set.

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
