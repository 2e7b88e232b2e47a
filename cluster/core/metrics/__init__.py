"""The registry of Prometheus metrics, and rate-limited counters."""
