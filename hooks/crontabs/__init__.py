"""Convert a crontab to schedules and handlers."""
