"""The node's side of etcd's API: the key history, and requests with etcd's semantics."""
