"""Commands for the event log: publish, subscribe, request, search and retention."""
