"""The command `tremula-worker`. `tremula.runtime` does the work."""
