"""Handler execution: read events, schedule attempts, process outcomes and checkpoint progress."""
