"""Fault injection on real servers, verified by tests/system/support/checker.py.

    test_connections    broken RabbitMQ connections, and a blocked event loop
    test_queues         purged, deleted or locked queues, and unreadable messages
    test_nodes          killed, wiped, partitioned or full RabbitMQ nodes (`extended`)
    test_driver         cancellations raised by the driver, and canceled callers
    test_processes      workers and clients that die, freeze, or have a skewed clock
    test_store          database outages and rolled-back transactions
    test_hosts          network partitions between hosts (`extended`)

The tests that kill workers at random are in tests/system.
"""
