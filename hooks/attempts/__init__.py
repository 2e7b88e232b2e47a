"""One attempt to handle an event: its input, outcome, history, metrics and spans."""
