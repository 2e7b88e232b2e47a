"""The ordered event log: publishing, retention, subscriptions, consumer groups and job queues.

Of our other packages, it imports only `tremula`. All of it is pure code: synchronous,
deterministic, and working on the SQLite connection that it is given. It uses no clock, randomness,
sockets or logging.
"""
