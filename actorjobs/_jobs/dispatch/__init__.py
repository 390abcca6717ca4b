"""From a call to an envelope, and from the envelope to a run handle."""
