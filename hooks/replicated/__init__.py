"""The replicated state of hooks: state machine operations and queries on its tables."""
