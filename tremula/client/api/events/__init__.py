"""Publish events, subscribe to them, and query the event log."""
