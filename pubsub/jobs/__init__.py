"""Job queues: a job waits until a worker claims it, and its record is kept after it ends."""
