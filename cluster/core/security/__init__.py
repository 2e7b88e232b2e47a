"""The cluster's certificate authority (CA) and the TLS contexts built from its certificates."""
