"""Claim the jobs of a queue over a client, and run them in threads for `client.work`."""
