"""The tables of consumer groups and job queues, and the objects that operations load from them."""
