"""Validation, JSON Schemas and the reference, derived from the request table."""
