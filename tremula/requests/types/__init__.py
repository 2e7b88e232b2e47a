"""The argument and result types of requests, in one module for each module of the table."""
