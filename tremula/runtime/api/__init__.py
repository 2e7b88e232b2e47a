"""What the code of a handler imports: the decorators, its context and its exceptions."""
