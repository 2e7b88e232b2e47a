"""Schedules: their configuration and replicated state, when they fire, and crontab import."""
