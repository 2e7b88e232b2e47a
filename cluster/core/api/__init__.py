"""Validation and JSON Schemas, derived from the request table."""
