"""Workloads for jobs, schedules and workflows."""
