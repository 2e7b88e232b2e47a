"""Scans, tuple keys and indexed collections, built on ranges and transactions."""
