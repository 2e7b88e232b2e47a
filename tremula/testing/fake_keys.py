"""The changes that a hook on keys gets in a `FakeCluster`."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from tremula.events.key_changes import KEY_CHANGED, RESET, KeyChange, Reason
from tremula.runtime.api.delivery import Delivery
from tremula.testing.fake_state import make_event


@dataclass
class FakeFeed:
    """Turns the log into the events of one hook, which keep the revisions of their changes."""

    prefix: str
    group: str
    pass_revision: int | None = None  # the end of the log when the hook first ran
    superseded: set[int] = field(default_factory=set)  # these followed a failure, or have failed
    reset_revision: int = 0  # of a pending `on_reset`; negative, to be that of no event

    def changes(self, log: Sequence[Delivery]) -> list[Delivery]:
        """Return the keys that existed when the hook first ran, and then their changes."""
        if self.reset_revision:
            event = make_event(self.reset_revision, RESET, None, (self.group, self.prefix))
            return [Delivery(event, RESET, triggered=False, fact=event.revision)]
        if self.pass_revision is None:
            self.pass_revision = log[-1].revision if log else 0
        own = [
            each
            for each in log
            if each.topic.startswith("hooks.kv.") and each.order_key.startswith(self.prefix)
        ]
        existing = {each.order_key: each for each in own if each.revision <= self.pass_revision}
        listed = [each for _, each in sorted(existing.items()) if each.event.value is not None]
        later = [each for each in own if each.revision > self.pass_revision]
        handled: dict[str, tuple[int, bytes | None]] = {}
        changes = []
        for each in (*listed, *later):
            revision, value = each.revision, each.event.value
            if revision in self.superseded:
                continue
            reason: Reason = "deleted" if value is None else "written"
            if revision <= self.pass_revision:
                reason = "existing"
            old = handled.get(each.order_key, (0, None))
            handled[each.order_key] = (0 if value is None else revision, value)
            change = KeyChange(self.group, revision, reason, value, *old, failures=0)
            event = each.event._replace(topic=KEY_CHANGED, data=tuple(change))
            changes.append(Delivery(event, KEY_CHANGED, triggered=False, fact=revision))
        return changes

    def supersede(self, unfinished: Sequence[Delivery], failed: set[int]) -> None:
        """Leave only the newest change of each key that has failed."""
        newest = {each.order_key: each.revision for each in unfinished}
        failing = {each.order_key for each in unfinished if each.revision in failed}
        for each in unfinished:
            if each.order_key in failing and each.revision != newest[each.order_key]:
                self.superseded.add(each.revision)
