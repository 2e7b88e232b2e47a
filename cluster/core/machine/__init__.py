"""The replicated state machine: what each operation does to the state, the same on every node."""
