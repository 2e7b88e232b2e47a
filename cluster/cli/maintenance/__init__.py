"""Commands that diagnose, measure and clean up a cluster, and print its runbooks."""
