"""The fixed limits that clients and nodes share."""
