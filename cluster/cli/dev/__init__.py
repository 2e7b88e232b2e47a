"""`cluster dev`: run a local cluster for development."""
