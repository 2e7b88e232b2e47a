"""Commands that start or check a node or a gateway on this machine."""
