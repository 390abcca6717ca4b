"""The dispatch path, from a call to an envelope to a run handle."""
