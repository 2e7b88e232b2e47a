"""Evaluate the veto rules before a request is proposed."""
