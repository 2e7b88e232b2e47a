"""Disk space: what takes it, and how to return it to the file system."""
