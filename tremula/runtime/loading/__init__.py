"""Import the user's modules, and choose the function and the event loop for an attempt."""
