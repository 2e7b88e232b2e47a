"""Copy the keys and leases of a running etcd: `cluster import etcd`."""
