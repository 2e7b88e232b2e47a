"""The cluster-wide findings of `cluster doctor`, and the contents of `cluster support-bundle`."""
