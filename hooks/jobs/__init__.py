"""Jobs for handlers: turn events into jobs, and run jobs on this node."""
