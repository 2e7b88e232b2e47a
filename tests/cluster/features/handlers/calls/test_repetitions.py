"""A call that is repeated with its idempotency key is never told something false."""

from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from cluster.core.machine import idempotency, operations
from pubsub.group_state import call_table
from simulation.testing import Cluster
from tests.cluster.features.handlers.calls.desk import Step, Total, desk
from tests.cluster.features.handlers.calls.scenarios import commit, deploy, simulated, total
from tests.cluster.gateway.live import live_gateway
from tests.harness.entries import Driver
from tremula import Effect, HookContext, Rejected, TrioClient, effects, hook
from tremula.events import calls
from tremula.testing import FakeCluster
from tremula.values.rejection import Rejection

WINDOW_MS = 60_000
HANDLER = '[[hooks.handlers]]\nname = "pay"\ntype = "shell"\npattern = "t"\ncommand = "true"\n'


@dataclass
class Request:
    session: int
    seq: int
    timeout_ms: int
    response: Any = None


def send(driver: Driver, request: Request, fingerprint: bytes = b"f" * 16) -> Any:
    number: Any = [request.seq, [b"key", b"ann", fingerprint, WINDOW_MS, 1 << 30]]
    args = ["t", "k", b"", None, None, "h", request.timeout_ms]
    return driver.entry(operations.pack(request.session, number, "hook.call", args)).results[0]


def advance(driver: Driver, duration_ms: int) -> None:
    driver.wall_ms += duration_ms
    driver.do("call.expire", driver.wall_ms)
    driver.do("idempotency.expire", driver.wall_ms)


class Model:
    """Two sessions repeat one call. Their requests are delayed, reordered and duplicated."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.driver = Driver()
        deploy(self.driver, "h")
        sessions = [self.driver.do("session.open") for _ in range(2)]
        self.requests = [
            Request(session, seq, self.random.choice([1_000, 30_000, 3 * WINDOW_MS]))
            for session in sessions
            for seq in range(1, 5)
        ]
        self.waiting: int | None = None  # the id of a call
        self.deadline_ms = 0  # of that call
        self.ended: dict[int, tuple[str, int]] = {}  # the status and time of each call

    def deliver(self) -> None:
        request = self.random.choice(self.requests)
        revision = self.driver.machine.revision
        response = send(self.driver, request)
        starts_call = self.driver.machine.revision > revision
        if request.response is not None:
            assert not starts_call, "a request has run after its response"
            assert len(response) > 1 or response == request.response, "it has joined a later call"
            return
        request.response = response
        if self.waiting is not None:
            assert response == [self.waiting], "it has not joined the waiting call"
        for call_id, (status, ended_ms) in self.ended.items():
            if self.driver.wall_ms >= ended_ms + WINDOW_MS:
                continue
            if status in (calls.RETURNED, calls.DECLINED):
                assert response[:2] == [call_id, status], "it has not got the first outcome"
            elif [call_id] in self._later_responses(request):
                assert not starts_call, f"it has run after its retry got {status}"
        if starts_call:
            (self.waiting,) = response
            self.deadline_ms = self.driver.wall_ms + request.timeout_ms
        elif len(response) == 1 and response != [self.waiting]:
            assert response in self._later_responses(request), "it was refused without proof"

    def _later_responses(self, request: Request) -> list[Any]:
        own = (each for each in self.requests if each.session == request.session)
        return [each.response for each in own if each.seq > request.seq]

    def finish(self) -> None:
        """Commit an attempt, which may be of a call that has ended."""
        call_id = self.random.choice([self.waiting or 0, *self.ended])
        status = self.random.choice(calls.STATUSES)
        writes = [effects.increment("commits")] if status == calls.RETURNED else []
        commit(self.driver, "h", Effect("call.finish", (call_id, status, b"", None)), *writes)

    def wait(self) -> None:
        advance(self.driver, self.random.choice([1_000, 20_000, WINDOW_MS]))

    def deliver_without_handler(self) -> None:
        deploy(self.driver)
        self.deliver()
        deploy(self.driver, "h")

    def check(self) -> None:
        match call_table.find(self.driver.connection, self.waiting or 0):
            case _, [call_id, status, *_]:
                self.ended[call_id] = status, min(self.driver.wall_ms, self.deadline_ms)
                self.waiting = None
        row = self.driver.machine.get("commits")
        returned = sum(status == calls.RETURNED for status, _ in self.ended.values())
        assert (int(row[1]) if row else 0) == returned


@pytest.mark.slow
def test_generated_repetitions_get_true_outcomes() -> None:
    """Their records are deleted in the end."""
    for seed in range(100):
        model = Model(seed)
        steps = [model.deliver, model.wait, model.finish, model.deliver_without_handler]
        for step in model.random.choices(steps, [8, 5, 2, 1], k=25):
            step()
            model.check()
        for _ in range(2):
            advance(model.driver, 4 * WINDOW_MS)
        assert idempotency.next_expiry(model.driver.connection) is None
        assert model.driver.rows()["idempotency_usage"] == [(b"", 0)]


@pytest.mark.parametrize("version", [14, 15])
def test_a_delayed_request_expires_with_its_retry(version: int) -> None:
    """In older entries it starts a call. A later request always does."""
    driver = Driver(version=version)
    deploy(driver, "h")
    session = driver.do("session.open")
    retry = send(driver, Request(session, 2, 1_000))
    advance(driver, 1_000)
    assert (send(driver, Request(session, 1, 1_000)) == retry) == (version == 15)
    assert send(driver, Request(session, 3, 1_000)) > retry


def test_a_call_is_repeated_across_the_upgrade() -> None:
    """Its record has only the first form of the call."""
    driver = Driver(version=14)
    deploy(driver, "h")
    request = Request(0, 0, 3 * WINDOW_MS)
    (call_id,) = send(driver, request, b"a" * 16)
    driver.version = 15
    advance(driver, 0)
    advance(driver, 2 * WINDOW_MS)
    commit(driver, "h", Effect("call.finish", (call_id, calls.RETURNED, b"", None)))
    advance(driver, WINDOW_MS - 1)
    assert send(driver, request, b"a" * 16 + b"b" * 16)[:2] == [call_id, calls.RETURNED]
    assert isinstance(send(driver, request, b"b" * 16), Rejection)


@pytest.mark.slow
@simulated
async def test_a_repetition_may_name_the_topic(cluster: Cluster, client: TrioClient) -> None:
    """A call by function does. Another payload is still another call."""
    call = partial(client.call, key="a", idempotency_key="k")
    assert await call("desk", Step(1)) == {"value": 1}
    assert await call(desk, Step(1)) == Total(1)
    with pytest.raises(Rejected, match="idempotency_key_reused"):
        await call(desk, Step(2))


@pytest.mark.slow
@simulated
async def test_a_refusal_holds_when_the_key_is_freed(cluster: Cluster, client: TrioClient) -> None:
    """A delayed copy of the refused request arrives after the key's call has expired."""

    def keyed(payload: bytes) -> list[Any]:
        return ["k", b"", "hook.call", ["desk.work", "a", payload, None, None, "desk", 1_000]]

    identity = await client.request("session.open"), 1
    await client.request("idempotent", keyed(b'{"sleep_s": 2}'))
    for _ in range(2):
        with pytest.raises(Rejected, match="idempotency_key_reused"):
            await client.request("idempotent", keyed(b'{"add": 1}'), identity=identity)
        await cluster.sleep(3)
    assert await total(client) == 0


@pytest.mark.slow
def test_a_repetition_over_http_may_have_another_timeout(tmp_path: Path) -> None:
    """That also holds if it bypasses the veto rules."""
    with live_gateway(tmp_path, HANDLER) as live:
        for key, headers in ("a", {}), ("b", {"Tremula_Break_Glass": "test"}):
            post = partial(live.api, "POST", Idempotency_Key=key, **headers)
            for query in ("&timeout_ms=60000", "&timeout_ms=1", ""):
                assert post(f"/handlers/pay/call?topic=t{query}", b"1").json == {"result": None}
            assert post("/handlers/pay/call?topic=t&key=other", b"1").status == 422


def test_the_fake_cluster_repeats_a_result_after_a_deploy(fake_cluster: FakeCluster) -> None:
    """The handler no longer has the topic."""

    def pay(context: HookContext) -> int:
        return context.event.revision

    call = partial(fake_cluster.client.call, "pay", topic="t", idempotency_key="k")
    fake_cluster.run_hooks(hook("t")(pay))
    first = call()
    fake_cluster.run_hooks(hook("other", name="pay")(lambda context: None))
    assert call() == first
