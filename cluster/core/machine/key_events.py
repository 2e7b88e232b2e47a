"""Emit the events for hooks on keys (hooks/replicated/key_feeds.py).

A *hook on keys* is a handler that gets the old and the new value of each key below a prefix. Its
*feed* is the row that names that prefix and the hook's consumer group. kv.py calls `note` for each
change below such a prefix. The machine calls `emit_noted` after the whole operation, so that the
revisions of a batch or a transaction stay consecutive. That emits one event for each feed.

A key that the hook has failed to handle is *held* (hooks/replicated/failing_keys.py): a row keeps
the value that the hook handled last. The next change *resumes* the key, with one event from that
value to the new one. But while a retry of the key is *offered* to the hook, the retry may still
commit, so the change is emitted as usual.
"""

from cluster.core.machine.access import quota_table
from cluster.core.machine.access.quota_table import Account
from cluster.core.machine.apply_context import ApplyContext
from hooks import capture
from hooks.configuration.definition import handler_of
from hooks.replicated import failing_keys, key_feeds, worker_hooks
from hooks.replicated.key_feeds import NOT_RESUMED, Feed, HeldKey
from tremula.events.event import GROUP_KEY_CHANGED, Meta
from tremula.events.key_changes import KeyChange, Reason
from tremula.limits.events import REPLACED_BYTES_MAX


def note(
    apply: ApplyContext,
    key: str,
    reason: Reason,
    value: bytes | None,
    old: tuple[int, bytes | None],
    meta: Meta | None,
) -> None:
    """Note that the next event changes a key. `old` is its previous revision and value."""
    change = KeyChange("", apply.revision + 1, reason, value, *old, failures=0)
    writer = (apply.payer or apply.actor) if apply.quotas and reason != "expired" else None
    apply.key_changes.append((key, change, meta, writer))


def emit_noted(apply: ApplyContext) -> None:
    """Emit the changes of an operation to each hook on their keys."""
    feeds = key_feeds.load_all(apply.connection)
    apply.fed_prefixes = tuple({feed.prefix for feed in feeds})
    for key, change, meta, writer in apply.key_changes:
        for feed in feeds:
            if not key.startswith(feed.prefix):
                continue
            first_event = len(apply.packed_events)
            is_new = feed.is_new_to_hook(key, change.old_revision)
            send(apply, feed, key, change.without_old() if is_new else change, meta)
            if apply.quotas:
                charge(apply, account_of(apply, feed, writer), first_event)
    apply.key_changes.clear()


def send(apply: ApplyContext, feed: Feed, key: str, change: KeyChange, meta: Meta | None) -> None:
    """Emit a change to one hook. If the key is held and no retry is under way, resume the key."""
    held = key_feeds.find_held(apply.connection, feed.group_id, key)
    if held is None or held.resumed_at != NOT_RESUMED:
        emit(apply, feed, key, change, meta)
    elif held.due_ms == failing_keys.OFFERED:
        emit(apply, feed, key, change, meta)
        failing_keys.note_next_event(apply, feed, key)
    else:
        resume(apply, feed, held, change, meta)


def account_of(apply: ApplyContext, feed: Feed, writer: str | None = None) -> Account | None:
    """Return the quota that pays for a hook's events, which is that of its owner.

    Before entry version 14 (`feed.is_exact` is false), the writer pays if the owner has no quota.
    """
    owner = worker_hooks.owner_of(apply.connection, handler_of(feed.group) or "")
    payer = owner if owner in apply.quotas or feed.is_exact else writer
    return quota_table.find(apply.connection, payer or "", apply.wall_ms)


def charge(apply: ApplyContext, account: Account | None, first_event: int) -> None:
    """Charge for the entry's events from position `first_event` on.

    They may exceed the quota, because the change that caused them has already been made.
    """
    if account is not None:
        size = sum(map(len, apply.packed_events[first_event:]))
        quota_table.charge(apply.connection, account, size)


def resume(
    apply: ApplyContext, feed: Feed, held: HeldKey, change: KeyChange, meta: Meta | None
) -> None:
    """Emit the change of a held key, from the value that the hook handled last."""
    change = change._replace(
        old_revision=held.old_revision, old_value=held.old_value, failures=held.failures
    )
    emit(apply, feed, held.key, change, meta)
    apply.execute(
        "UPDATE held_keys SET resumed_at = ?, old_value = NULL WHERE key = ? AND group_id = ?",
        (apply.revision, held.key, feed.group_id),
    )


def emit(apply: ApplyContext, feed: Feed, key: str, change: KeyChange, meta: Meta | None) -> None:
    """Emit one change. Where it has no value, the hook service reads that from the store."""
    rule = None if apply.capture is None else apply.capture.of(key)
    size = len(change.value or b"") + len(change.old_value or b"")
    # Small requests can replace many large values. Copying them all would stall the node.
    is_too_large = apply.key_event_bytes + size > REPLACED_BYTES_MAX
    if is_too_large or (rule is not None and rule.mode != capture.FULL):
        change = change.without_values()
    else:
        apply.key_event_bytes += size
    apply.emit(GROUP_KEY_CHANGED, key, (feed.group, *change[1:]), meta)
