"""The system event types, and how events are presented to users and handlers."""
