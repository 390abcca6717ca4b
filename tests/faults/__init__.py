"""Real faults on real servers, judged by the history checker (tests/system/support/checker.py).

    test_connections    connections to RabbitMQ that break while jobs run; a loop that stands still
    test_queues         queues purged, deleted or locked by hand; foreign messages; a full worker beside an idle one
    test_nodes          RabbitMQ nodes that are killed, wiped, cut off, or out of memory (`make faults`)
    test_driver         driver calls that end in a cancellation; callers that are canceled
    test_processes      workers and callers that die, stop, or have the wrong time
    test_store          a database that is away, or refuses a transaction
    test_hosts          a host that is cut off from everything (`make faults`)

Workers killed at random: tests/system.
"""
