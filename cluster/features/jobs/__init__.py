"""Jobs on a node: submission, waiting for results, the node's worker, and doctor findings."""
