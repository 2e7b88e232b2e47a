"""The steps before a route's function: middleware, tracing, validation and idempotency."""
