"""One HTTP request: its body, its arguments, and the object that a route's function gets."""
