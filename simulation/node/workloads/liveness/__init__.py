"""The liveness phase: healthy work must not wait long while a minority of the nodes is faulty."""
