"""etcd's v3 API, as gRPC and JSON on one port. `methods.py` lists what is supported."""
