"""Report whether a node exports its spans."""
