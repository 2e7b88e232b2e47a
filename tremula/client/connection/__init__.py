"""The connection to a cluster: endpoints, sessions, retries, and the drivers that do their I/O."""
