"""The hook service on a node: its port to the cluster, its client, its reload, its requests."""
