"""Consumer groups: members, partitions and leases, completion, dead letters, replays.

`pubsub/groups.py` and `pubsub/group_reads.py` are the entry points for other packages.
"""
