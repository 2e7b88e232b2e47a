"""`./dev bench` lists and runs each module here, and each folder that has a `__main__.py`."""
