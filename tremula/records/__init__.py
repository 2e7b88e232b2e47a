"""Tuple keys and the layout of collections, which clients and `context.store` share."""
