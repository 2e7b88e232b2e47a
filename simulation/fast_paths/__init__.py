"""Compare the fast paths of the state machine with its plain paths, on generated operations."""
