"""A node's files: the data directory, the state with its checkpoints, and the event index."""
