"""Commands that connect a cluster to other systems: webhooks and the SQL outbox."""
