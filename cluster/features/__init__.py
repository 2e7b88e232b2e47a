"""The features of a node. Each extends the core through its request rows and its plugins."""
