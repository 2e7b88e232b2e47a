"""Let attempts read uncommitted effects, and repeat those whose reads have changed. No I/O."""
