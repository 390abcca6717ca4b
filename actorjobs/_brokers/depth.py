"""The depth of a queue in the broker. Unlike `notifier`, this module does not import the store."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerDepth:
    """The numbers of ready messages and of consumers in one of the broker's queues."""

    messages: int
    consumers: int

    def count_unrecorded(self, *, ready: int, running: int) -> int:
        """Estimate how many of the messages are published jobs without a run.

        Args:
            ready: The number of due runs in the store.
            running: The number of running runs in the store.

        Returns:
            The number of messages that those runs do not account for. It includes stale
            notifications, such as those of canceled runs.
        """
        notifications = ready
        if not self.consumers:  # The messages of the running runs have been requeued.
            notifications += running
        return max(self.messages - notifications, 0)
