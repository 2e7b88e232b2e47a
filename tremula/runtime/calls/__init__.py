"""Call one function for one attempt, and return the outcome. This needs no connection."""
