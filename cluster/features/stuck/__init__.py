"""Find unfinished work that nothing will continue, and report it with a remedy."""
