"""Call user functions, wait for callbacks, and carry a trace across tasks."""
