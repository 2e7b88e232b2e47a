"""The send path of all outgoing HTTP requests, with its address guard."""
