"""The event index and the queries that use it."""
