"""Hooks that run in workers: their definitions, and the service and runner of each worker."""
