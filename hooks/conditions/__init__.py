"""Conditions: expressions and schemas that are evaluated for an event."""
