"""Runners for the handler types: Python functions, shell commands and rendered files."""
