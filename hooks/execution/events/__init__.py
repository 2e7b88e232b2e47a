"""The events that a handler holds in memory, and the rules for which ones it gets. No I/O."""
