"""The gateway's clients of the cluster, one for each caller, and the limits on each caller."""
