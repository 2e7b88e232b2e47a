"""The documents that the gateway serves: dashboard files, manual, OpenAPI and API reference."""
