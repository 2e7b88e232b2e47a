"""Client methods for the handlers of a cluster.

    await client.hooks.enable("audit")
    revision = await client.put("greeting", b"hello")
    done = await client.wait_handled("audit", revision)

Data that only the connected node has, such as attempts and events in flight, is marked with that
node's name. `cluster hook explain` queries every node.
"""

import logging
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final, NamedTuple, Unpack

from tremula.client.api.events.subscription import Start
from tremula.client.api.jobs.options import HookSource, HookWorking
from tremula.client.api.requesting import Requesting, TimeoutOptions, join_pages, wait_for
from tremula.errors import Forbidden, Rejected, Timeout, TremulaError

PENDING: Final = "pending"

Details = dict[str, Any]
Rows = list[Details]


class Handled(NamedTuple):
    """The outcome of an event for one handler."""

    handler: str  # the handler's name
    revision: int  # the event's revision
    state: str  # "done", "dead_letter", "skipped" or "no_match"
    because: str | None  # the reason, unless the state is "done"

    @property
    def is_done(self) -> bool:
        """Whether the handler processed the event successfully."""
        return self.state == "done"


def describe_failure(failure: Details) -> str:
    """Describe the field `failure` of `hooks.wait`."""
    error = f": {failure['error']}" if failure.get("error") else ""
    return f"attempt {failure['failures']} at event {failure['revision']} has failed{error}"


class RunningHooks(Requesting):
    """The client's methods that run hooks in its own program, and wait for a handler."""

    async def wait_handled(
        self, handler: str, revision: int, **wait: Unpack[TimeoutOptions]
    ) -> Handled:
        """Wait until a handler has finished with an event, with any outcome.

        Raises Timeout, which has the handler's error if the connected node is retrying the key.
        """
        response: Details = {}

        def is_finished(found: Details) -> bool:
            nonlocal response
            response = found
            return bool(found["state"] != PENDING)

        try:
            await wait_for(self, "hooks.wait", [handler, revision], is_finished, wait)
        except Timeout as error:
            with suppress(TremulaError):  # the last poll may have ended without a response
                response = await self.request("hooks.wait", [handler, revision, 1], timeout="1s")
            if failure := response.get("failure"):
                error._awaited, error._state = f'handler "{handler}"', describe_failure(failure)
            raise
        return Handled(handler, revision, response["state"], response["because"])

    @asynccontextmanager
    async def hook_worker(
        self, *hooks: HookSource, **how: Unpack[HookWorking]
    ) -> AsyncIterator[None]:
        """Run hooks in this process until the end of its `async with` block.

        `hooks` are functions with `@hook`, groups or modules. The block begins once they get
        events, and raises Malformed if one is refused. With `background_after`, it also begins
        without the cluster. Sync functions run in threads, and async ones on the loop of an async
        client (docs/guides/hook-workers.md).
        """
        from tremula.client.api.hook_worker.worker import ProgramHookWorker

        async with ProgramHookWorker(self, hooks, how, "trio"):
            yield


class Hooks:
    """Inspect and control handlers."""

    def __init__(self, requesting: Requesting) -> None:
        self._requesting = requesting

    async def list(
        self,
        *,
        after: str | None = None,
        limit: int | None = None,
        search: str | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> Rows:
        """Return the handlers in name order, each with its state and problems.

        `after` and `limit` select a page, and `search` is text in the name.
        """
        request = partial(self._requesting.request, **wait)
        return await join_pages(request, "hooks.list", after, limit, search=search)

    async def info(self, name: str, **wait: Unpack[TimeoutOptions]) -> Details:
        """Return the details of a handler. Raises Rejected("unknown_handler")."""
        return dict(await self._requesting.request("hooks.info", [name], **wait))

    async def metrics(self, name: str | None = None, **wait: Unpack[TimeoutOptions]) -> Rows:
        """Return handler counters: those of the cluster, and those of the connected node."""
        args = [name]
        return list(await self._requesting.request("hooks.metrics", args, **wait))

    async def trigger(
        self,
        topic: str,
        payload: Any = None,
        *,
        key: str | None = None,
        content_type: str | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> Details:
        """Run the handlers that match `topic` on a synthetic event.

        `payload` is bytes, a string, or a value to encode as JSON. For a system topic it is always
        JSON. The result has the `revision` and the names of the `handlers`.
        """
        args = [topic, payload, key, content_type]
        return dict(await self._requesting.request("hooks.trigger", args, **wait))

    async def enable(
        self, name: str, start: Start | None = None, **wait: Unpack[TimeoutOptions]
    ) -> bool:
        """Enable a handler at its current position or at `start`.

        Return False if it was enabled.
        """
        args = [name, start]
        return bool(await self._requesting.request("hook.enable", args, **wait))

    async def disable(
        self, name: str, reason: str | None = None, **wait: Unpack[TimeoutOptions]
    ) -> bool:
        """Disable a handler on every node; its events wait. Return False if it was disabled."""
        args = [name, reason]
        return bool(await self._requesting.request("hook.disable", args, **wait))

    async def retry(self, name: str, **wait: Unpack[TimeoutOptions]) -> None:
        """End the backoff of a handler's failed events, so that they run now."""
        await self._requesting.request("hook.retry", [name], **wait)

    async def give_up(self, name: str, revision: int, **wait: Unpack[TimeoutOptions]) -> bool:
        """Make an event that holds its key a dead letter, so that the later ones continue.

        If it has not failed yet, that happens when it does. Return False if the handler has
        finished it, or does not get it.
        """
        return bool(await self._requesting.request("hook.give_up", [name, revision], **wait))

    async def forget(
        self, name: str, *, force: bool = False, **wait: Unpack[TimeoutOptions]
    ) -> None:
        """Delete the position and dead letters of a handler that no node or worker has.

        Raises Rejected("needs_force") if events wait for it, and no successor has taken them over.
        """
        if not force:
            await self._refuse_if_events_wait(name, wait)
        await self._requesting.request("hook.forget", [name], **wait)

    async def _refuse_if_events_wait(self, name: str, wait: TimeoutOptions) -> None:
        try:
            found = await self.info(name, **wait)
        except Forbidden:
            detail = f'events may wait for "{name}": counting them needs `observe`, or use force'
            raise Rejected("needs_force", detail) from None
        is_in_use = found["members"] or not (found["removed"] or "owner" in found)
        if found["lag"] and not (is_in_use or found["queue"] or "renamed_to" in found):
            detail = f'"{name}" has not handled {found["lag"]:,} of its events'
            raise Rejected("needs_force", f"{detail}: let it run again, or drop them with force")

    async def release(self, name: str, **wait: Unpack[TimeoutOptions]) -> bool:
        """End a worker's ownership of a handler, which keeps its position in the log.

        A worker with another token, or the nodes, can then run it. Return False if it was released
        already.
        """
        return bool(await self._requesting.request("hook.release", [name], **wait))

    async def resync(
        self, name: str, *, force: bool = False, **wait: Unpack[TimeoutOptions]
    ) -> None:
        """Run the `on_reset` of a hook on keys, and send it all keys again as new ones.

        A hook that reads `old` and has no `on_reset` would count each key twice, so this raises
        Rejected("needs_force") unless `force` is set. `info` shows the progress.
        """
        await self._requesting.request("hook.resync", [name, True] if force else [name], **wait)
        with suppress(TremulaError):  # the resync has begun, and the nodes log the warning too
            for warning in (await self.info(name, **wait)).get("warnings", ()):
                logging.getLogger("tremula").warning("%s: %s", name, warning)

    async def dismiss(
        self, name: str, *, hazards: bool = False, **wait: Unpack[TimeoutOptions]
    ) -> bool:
        """Clear the report that a hook on keys needs a resync. Return False if there was none.

        With `hazards`, clear the hazards of any handler, or of `queue:NAME`, instead.
        """
        request = "hook.dismiss_hazards" if hazards else "hook.dismiss"
        return bool(await self._requesting.request(request, [name], **wait))

    async def settings(self, **wait: Unpack[TimeoutOptions]) -> Details:
        """Return the cluster-wide hook settings."""
        return dict(await self._requesting.request("hooks.settings", **wait))

    async def set_publish_topics(
        self, patterns: Iterable[str], **wait: Unpack[TimeoutOptions]
    ) -> None:
        """Set which system events reach handlers. An empty list means all."""
        values = {"publish_topics": [*patterns]}
        await self._requesting.request("hook.settings", [values], **wait)

    async def events(self, **wait: Unpack[TimeoutOptions]) -> Details:
        """Return the catalogue of system event types, each with its JSON Schema."""
        return dict(await self._requesting.request("hooks.events", **wait))

    async def explain(
        self,
        revision: int | None = None,
        *,
        topic: str | None = None,
        payload: Any = None,
        key: str | None = None,
        handler: str | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> Details:
        """Explain how each handler treats the event at `revision`, or a hypothetical one on
        `topic`."""
        given = {
            "revision": revision, "topic": topic, "payload": payload, "key": key,
            "handler": handler,
        }  # fmt: skip
        args = [{name: value for name, value in given.items() if value is not None}]
        return dict(await self._requesting.request("hooks.explain", args, **wait))

    async def test(
        self,
        name: str,
        first: int,
        last: int | None = None,
        *,
        run: bool = False,
        policy: Mapping[str, Any] | None = None,
        limit: int | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> Details:
        """Test a handler on a range of the log.

        One call covers a bounded part, so continue from `next_revision` until it is None. With
        `run`, the connected node or one of its workers calls the handler. Its effects are returned
        and not applied.
        """
        given = {"run": run or None, "policy": policy, "limit": limit}
        options = {name: value for name, value in given.items() if value is not None}
        args = [name, first, last, options]
        return dict(await self._requesting.request("hooks.test", args, **wait))

    async def history(
        self, name: str, limit: int | None = None, **wait: Unpack[TimeoutOptions]
    ) -> Details:
        """Return the recent attempts of the connected node, newest first."""
        args = [name, limit]
        return dict(await self._requesting.request("hooks.history", args, **wait))

    async def map(
        self, name: str | None = None, *, workflows: bool = False, **wait: Unpack[TimeoutOptions]
    ) -> Details:
        """Return what triggers each hook and what it writes, as `nodes`, `edges` and `mermaid`.

        With `workflows`, each workflow and signal is a node. Otherwise runs count as jobs.
        """
        args = [name, workflows]
        return dict(await self._requesting.request("hooks.map", args, **wait))

    async def story(
        self,
        key: str,
        *,
        before: int | None = None,
        limit: int | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> Details:
        """Return a key's events, newest first, what hooks did with each, and its timers.

        `jobs` has the runs and jobs that have the key as an id, a key or a tag. For older events,
        pass the result's `before`, until that is None. For older jobs, pass its `jobs_before`.
        """
        return dict(await self._requesting.request("hooks.story", [key, before, limit], **wait))
