"""The functions that serve the routes, in a module for each feature. `table.py` lists them."""
