"""The bookkeeping of a consumer group's member, for clients and the hook service."""
