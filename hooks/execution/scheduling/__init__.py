"""Decide when an event starts, with which others, and when it is retried. No I/O."""
