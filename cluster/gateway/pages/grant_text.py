"""Describe the grants that a request needs, for the API references.

In the request table, a permission is either an action with the argument that it applies to, or the
name of a function, such as `txn()`, that derives the grants from the request's content.
"""

from typing import Final

from tremula.requests import Request

_GRANTS: Final = {
    "range()": "keys.read:PREFIX",
    "prefix()": "keys.read:PREFIX",
    "pattern()": "topics.read:PATTERN",
    "counter()": "keys.read:KEY and keys.write:KEY",
    "txn()": "keys.read and keys.write for the keys of both branches",
    "read_set()": "keys.read for each key, or keys.write where a revision is expected",
    "etcd.txn()": "keys.read and keys.write for the ranges of all branches",
    "etcd.get()": "keys.read:PREFIX",
    "etcd.range()": "keys.read:PREFIX",
    "all_keys()": "keys.write:",
    "lease()": "leases.use for one's own lease or else leases.manage, and keys.write for its keys",
    "leases()": "the same as for lease.revoke, for each lease",
    "lease.read()": "leases.read, or the grant for using the lease",
    "lock.acquire()": "keys.write:KEY, and the grants for granting or using the lease",
    "lock.read()": "keys.read:NAME/",
    "locks.read()": "keys.read:PREFIX",
    "respond()": "topics.respond for the topic of the request",
    "timers()": "topics.read for the patterns of the handler",
    "subscribe()": "topics.read:PATTERN",
    "read()": "topics.read:PATTERN",
    "query()": "topics.read:PATTERN",
    "all_events()": "topics.read:> and keys.read:",
    "explain()": "observe, topics.read:> and keys.read:",
    "group.define()": "groups.use:GROUP and topics.read for its old and new pattern",
    "group.manage()": "groups.use:GROUP",
    "groups()": "groups.use for the replay's group",
    "job.schedule_problems()": "jobs.work:QUEUE",
    "job.list()": "jobs.read:QUEUE",
    "job.move()": "jobs.manage for both queues",
    "queue.define()": "jobs.manage:QUEUE, or without options jobs.work:QUEUE",
    "group.read()": "groups.use:GROUP and topics.read for its pattern",
    "group.work()": "groups.use:GROUP and topics.read for its pattern",
    "complete()": "the same as for fetch, and the grants for the effects",
    "run.call()": "the same as for fetch, and topics.call for the topic",
    "letter.edit()": "groups.use:GROUP, and topics.read and topics.publish for its pattern",
    "schedule()": "schedules.write:NAME and the grants for the effects",
    "schedules()": "schedules.read:*",
    "webhook()": "handlers and topics.read for its pattern",
    "webhook.create()": "handlers and topics.read for its pattern",
    "webhook.answer()": "webhooks.answers",
    "webhook.test()": "handlers and webhooks.answers",
    "items()": "the grants for each operation",
    "events()": "topics.publish for each topic",
    "delayed()": "topics.publish for the event's topic",
    "member()": "groups.use and topics.read for the member's groups",
    "members()": "groups.use and topics.read for the member's groups",
    "override()": "vetoes.override and the grants for the request",
    "back_test()": "handlers and read access to the events",
}
"""The permissions that depend on the content of a request."""


def grant_of(permission: str) -> str:
    """Describe the `permission` column in the notation of `cluster token create --grant`."""
    if permission.endswith("()"):
        return _GRANTS[permission]
    action, _, scope = permission.partition(" ")
    return f"{action}:{scope.upper()}" if scope else action


def owner_grant_of(row: Request) -> str:
    """Return the grant with which an owner may send a request."""
    return f"webhooks.{'manage' if row.changes_state else 'read'}:OWNER"
