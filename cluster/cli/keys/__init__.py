"""`cluster kv ...`: read, write and watch keys."""
