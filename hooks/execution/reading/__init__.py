"""Read the log once for all of a node's handlers, and evaluate their filters."""
