"""Queries and commands that operators and programs use to inspect and control handlers."""
