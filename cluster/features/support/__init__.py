"""The contents of `cluster support-bundle`."""
