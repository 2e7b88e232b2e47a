"""Access control: grants, the permissions that requests need, and caller identities."""
