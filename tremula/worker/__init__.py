"""The supervised worker: the command `tremula-worker`, and what Django's worker shares with it.

It connects the pools of `tremula.runtime` to a cluster through the client. Start at `supervisor`.
"""
