"""Start attempts within the node's limits, follow them, and record their outcomes."""
