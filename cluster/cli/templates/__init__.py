"""`cluster template ...`: render files from keys on a machine that need not be a node."""
