"""Raft: PySyncObj's election and commit logic, and the rest of the protocol around it.

`consensus.py` is the only module that uses PySyncObj's private names. The rest of the node uses the
small interface of `Core`: receive, propose, read, tick, take_committed, deadline.
"""
