"""Schedules on a node: managing them, and keeping them in step with files and time zones."""
