"""Workloads for membership changes, repairs, defragmentation and erasure."""
