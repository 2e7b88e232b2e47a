"""The core of a node. It learns about features only from tremula/requests/features.py."""
