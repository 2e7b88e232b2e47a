"""A hook worker's session with a node, and the threads of `client.hook_worker`."""
