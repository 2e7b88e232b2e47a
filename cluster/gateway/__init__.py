"""The HTTP API. It runs in its own process and reaches the nodes through the Python client."""
