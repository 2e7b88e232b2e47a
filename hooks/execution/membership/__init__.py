"""Take part in the handlers' consumer groups: register, join, renew, checkpoint and leave."""
