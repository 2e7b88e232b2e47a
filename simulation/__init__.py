"""The deterministic simulator: many nodes in one process, with one seed that decides everything.

Its two levels share faults and checkers. `core/` runs the Raft core and its log with a toy state
machine on a virtual-time event queue. `node/` runs whole production nodes and clients on trio's
virtual clock. `python -m simulation` runs many seeds at either level, or replays one.
"""
