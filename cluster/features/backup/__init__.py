"""Backups: the file format, taking them from a running node, and restoring them."""
