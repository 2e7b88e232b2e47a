"""Workflows: a run is a job with a journal (docs/adr/0066-workflows.md)."""
