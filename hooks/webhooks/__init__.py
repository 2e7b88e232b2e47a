"""Webhooks: their settings and replicated state, signing and sending, and incoming signatures."""
