"""Import keys and events from files into a cluster."""
