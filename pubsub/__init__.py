"""The ordered event log: topics, events, subscriptions and consumer groups.

This is the lowest package and imports none of the others. All of it is pure code: synchronous,
deterministic, and working on the SQLite connection that it is given. It uses no clock, randomness,
sockets or logging.
"""
