"""The options and states of jobs and queues."""
