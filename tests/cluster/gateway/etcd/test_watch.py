"""etcd's Watch service, over gRPC and JSON."""

import json
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing

import pytest

from cluster.features.etcd.watch_stream import ServedWatches
from cluster.gateway.etcd import messages as pb
from cluster.gateway.etcd.watch import FRAGMENT_BYTES
from tests.cluster.gateway.etcd.streams import WatchCall
from tests.harness.etcd.ports import LivePort
from tests.harness.waiting import until_sync
from tremula import effects


@pytest.fixture
def call(port: LivePort) -> Iterator[WatchCall]:
    with closing(WatchCall(port.etcd.port)) as opened:
        yield opened


def test_a_transaction_arrives_in_one_response(port: LivePort, call: WatchCall) -> None:
    """Each watch gets its own options, and progress comes after all events."""
    first = port.client.put("txn/a", b"0")
    for options in ({"prev_kv": True}, {"filters": [0]}, {"filters": [1], "start_revision": first}):
        assert call.create(b"txn/", range_end=b"txn0", **options).header.revision == first
        if "start_revision" in options:
            assert [event.kv.value for event in call.receive().events] == [b"0"]
    port.client.txn([], [effects.put("txn/b", b"1"), effects.delete("txn/a")])
    *responses, progress = call.until_progress()
    put = pb.Event(
        kv={"key": b"txn/b", "value": b"1", "version": 1}
        | {"create_revision": first + 1, "mod_revision": first + 1}
    )
    delete = pb.Event(type=1, kv={"key": b"txn/a", "mod_revision": first + 2})
    events = {each.watch_id: list(each.events) for each in responses}
    assert events[0][1].prev_kv.value == b"0"
    events[0][1].ClearField("prev_kv")
    assert (len(responses), events) == (3, {0: [put, delete], 1: [delete], 2: [put]})
    assert progress.header.revision == first + 2


def test_ids_count_from_zero_around_chosen_ones(port: LivePort, call: WatchCall) -> None:
    """A refusal uses no id, and an unknown id is not cancelled."""
    assert [call.create(b"ids", watch_id=chosen).watch_id for chosen in (1, 0, 0)] == [1, 0, 2]
    for fields, reason in [
        ({"watch_id": 2}, "mvcc: duplicate watch ID provided on the WatchStream"),
        ({"range_end": b"ids"}, "mvcc: watcher range is empty"),
        ({"start_revision": -1}, "etcdserver: mvcc: required revision has been compacted"),
    ]:
        refusal = call.create(b"ids", **fields)
        assert (refusal.watch_id, refusal.created, refusal.canceled) == (-1, True, True)
        assert refusal.cancel_reason == reason
    assert call.create(b"ids").watch_id == 3
    for watch_id in (9, 0, 0, 2):
        call.send(pb.WatchRequest(cancel_request={"watch_id": watch_id}))
    assert [each.watch_id for each in call.until_progress() if each.canceled] == [0, 2]
    port.client.put("ids", b"")
    assert sorted(each.watch_id for each in call.until_progress()) == [-1, 1, 3]
    revision = port.client.put("other", b"")
    call.send(pb.WatchRequest(cancel_request={"watch_id": 1}))
    assert call.receive().header.revision == revision


def test_a_start_below_the_compaction_is_created_and_then_cancelled(
    port: LivePort, call: WatchCall
) -> None:
    """The change at the compaction revision can still be watched, even a deletion."""
    first = port.client.put("compacted", b"")
    port.client.delete("compacted")
    port.etcd("kv/compaction", revision=first + 1)
    created, cancelled = call.create(b"compacted", start_revision=first), call.receive()
    assert (created.created, created.canceled) == (True, False)
    assert (cancelled.canceled, cancelled.compact_revision) == (True, first + 1)
    call.create(b"compacted", start_revision=first + 1)
    assert [event.type for event in call.receive().events] == [1]


@pytest.mark.slow
def test_only_a_watch_that_asks_for_it_gets_fragments(port: LivePort, call: WatchCall) -> None:
    """Each is below the limit, and the last is not marked."""
    for fragment in (False, True):
        call.create(b"large/", range_end=b"large0", fragment=fragment)
    port.client.batch([effects.put(f"large/{n}", bytes(FRAGMENT_BYTES * 2 // 5)) for n in range(5)])
    found = [(r.watch_id, len(r.events), r.fragment) for r in call.until_progress()[:-1]]
    assert found == [(0, 5, False), (1, 2, True), (1, 2, True), (1, 1, False)]


@pytest.mark.slow
def test_a_quiet_watch_is_notified_of_progress(port: LivePort, call: WatchCall) -> None:
    """Only the watch that asked for it is, and none that starts in the future."""
    for notify, start in (False, 0), (True, 10**9), (True, 0):
        call.create(b"quiet", progress_notify=notify, start_revision=start)
    revision = port.client.put("loud", b"")
    notice = call.receive()
    assert (notice.watch_id, notice.header.revision, list(notice.events)) == (2, revision, [])


def test_a_json_watch_outlives_its_input_but_not_its_connection(port: LivePort) -> None:
    """Each response is one line."""
    with closing(port.etcd.connect()) as connection:
        request = {"create_request": {"key": b64encode(b"json").decode()}}
        connection.request("POST", "/v3/watch", json.dumps(request))
        with connection.getresponse() as response:
            assert json.loads(response.readline())["result"]["created"] is True
            revision = port.client.put("json", b"")
            (event,) = json.loads(response.readline())["result"]["events"]
            assert event["kv"]["mod_revision"] == str(revision)
    until_sync(lambda: not port.node.server.components[ServedWatches].held)
