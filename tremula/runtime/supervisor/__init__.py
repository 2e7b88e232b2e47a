"""Start, watch and replace the processes that run user code. None of it runs here."""
