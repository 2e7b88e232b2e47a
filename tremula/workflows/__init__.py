"""Workflows: functions that resume from their journal (docs/guides/workflows.md)."""
