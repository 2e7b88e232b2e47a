"""The client's methods, written once as coroutines. client.py combines them into one class."""
