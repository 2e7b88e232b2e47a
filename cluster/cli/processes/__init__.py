"""Run a user's command under a lease, and check its health."""
