"""Commands for the cluster's membership, leadership and rolling upgrades."""
