"""Raft: PySyncObj's elections, and the rest of the protocol around them.

`election.py` is the only module that uses PySyncObj. The rest of the node submits requests through
`Engine`, and reads the attributes of `Core`.
"""
