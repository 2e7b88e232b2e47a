"""Scans and indexed collections, built on ranges and transactions."""
