"""HTTP's formats and rules: headers, JSON bodies, preconditions and error responses."""
