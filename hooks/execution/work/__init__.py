"""The state of one handler on one node, from reading an event to its checkpoint. No I/O."""
