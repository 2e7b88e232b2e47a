"""etcd's Maintenance service, the member list and health.

Each method translates an etcd call into native requests. The members, the leader and the alarms
come from `call.view`, which the node updates by sending reports to this process. So a method that
changes them waits for the report before it responds.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from cluster.features.etcd.view import ClusterView
from cluster.gateway.backend.service import Service
from cluster.gateway.etcd import messages as pb
from cluster.gateway.etcd.call import EtcdCall
from cluster.gateway.etcd.errors import NO_LEADER, Code, EtcdError
from tremula.errors import Malformed
from tremula.protocol import LOCAL

VERSION: Final = {"etcdserver": "3.5.24", "etcdcluster": "3.5.0"}
"""The etcd whose behavior the port follows. Clients parse these and enable features by them."""
POLL_INTERVAL_S: Final = 0.05
REPORT_WAIT_S: Final = 2.0
_GET, _ACTIVATE, _DEACTIVATE = range(3)
_NO_ALARM, _NOSPACE = range(2)
_ONLY_NOSPACE: Final = (
    "tremula: the only alarm is NOSPACE, because a corrupt node stops itself;"
    " to check the nodes, run `cluster doctor --deep`"
)


async def member_list(call: EtcdCall, request: pb.Message) -> pb.Message:
    """List the members. As in etcd, clients do this before they authenticate."""
    response = pb.MemberListResponse(header=call.header(0))
    for member in call.view.members.values():
        response.members.add(
            ID=member.id, name=member.name, peerURLs=[f"tremula://{member.address}"],
            clientURLs=[member.url] if member.url else [], isLearner=member.role == "learner",
        )  # fmt: skip
    return response


async def status(call: EtcdCall, request: pb.Message) -> pb.Message:
    state, view = await call.request("etcd.status", [LOCAL]), call.view
    leader = view.members.get(view.leader or "")
    errors = [] if leader else [NO_LEADER.text]
    errors += [f"memberID:{each} alarm:NOSPACE " for each in _out_of_space(view)]
    roles = {member.id: member.role for member in view.members.values()}
    return pb.StatusResponse(
        header=call.header(state["revision"], state["term"]), version=VERSION["etcdserver"],
        dbSize=state["size_bytes"], dbSizeInUse=state["used_bytes"],
        leader=leader.id if leader else 0, raftTerm=view.term, raftIndex=state["applied_index"],
        raftAppliedIndex=state["applied_index"], errors=errors,
        isLearner=roles.get(view.member_id) == "learner",
    )  # fmt: skip


async def alarm(call: EtcdCall, request: pb.Message) -> pb.Message:
    """List, set or clear alarms. The alarm of a full disk ends only when the disk has space."""
    member_id, is_space = request.memberID, request.alarm == _NOSPACE
    state = await call.request("etcd.status", [])
    if request.action == _GET:
        await _until_reported(lambda: len(call.view.alarms) == state.get("alarms", 0))
        member_ids = _out_of_space(call.view) if is_space or request.alarm == _NO_ALARM else []
    elif request.action not in (_ACTIVATE, _DEACTIVATE):
        raise Malformed("an alarm's action is GET, ACTIVATE or DEACTIVATE")
    elif is_space:
        is_active = request.action == _ACTIVATE
        has_changed = await call.request("etcd.alarm", [member_id, is_active])
        member_ids = [member_id] if is_active or has_changed else []
        await _until_reported(lambda: (member_id in call.view.alarms) == is_active)
    elif request.action == _ACTIVATE and request.alarm != _NO_ALARM:
        raise EtcdError(Code.UNIMPLEMENTED, _ONLY_NOSPACE)
    else:
        member_ids = []
    alarms = [{"memberID": each, "alarm": _NOSPACE} for each in member_ids]
    return pb.AlarmResponse(header=call.header(state["revision"], state["term"]), alarms=alarms)


async def hash_kv(call: EtcdCall, request: pb.Message) -> pb.Message:
    """Hash this member's keys. As in etcd, that needs no quorum."""
    found = await call.read_long("etcd.hash", [max(request.revision, 0)], LOCAL)
    _require_own_node(call, found["node"])
    header, floor = call.header(found["revision"]), found["compact_revision"]
    return pb.HashKVResponse(header=header, hash=found["hash"], compact_revision=floor)


async def hash_(call: EtcdCall, request: pb.Message) -> pb.Message:
    found = await hash_kv(call, pb.HashKVRequest())
    return pb.HashResponse(header=found.header, hash=found.hash)


async def defragment(call: EtcdCall, request: pb.Message) -> pb.Message:
    """Defragment this member, which keeps serving, and respond when that is done."""

    async def progress(name: str) -> Any:
        found = await call.request(name, [])
        _require_own_node(call, found["node"])
        return found

    await progress("defrag.status")  # starts nothing on another node
    run = await progress("defrag.start")
    while run["state"] == "running":
        await asyncio.sleep(POLL_INTERVAL_S)
        run = await progress("defrag.status")
    if run["state"] != "done":
        problem = run["error"] or "the node has restarted"
        raise EtcdError(Code.FAILED_PRECONDITION, f"tremula: defragmentation failed: {problem}")
    return pb.DefragmentResponse()


async def move_leader(call: EtcdCall, request: pb.Message) -> pb.Message:
    """Transfer the leadership. Unlike in etcd, any member accepts this."""
    view = call.view
    voters = {each.id: each.name for each in view.members.values() if each.role == "voter"}
    if (name := voters.get(request.targetID)) is None:
        raise EtcdError(Code.FAILED_PRECONDITION, "etcdserver: bad leader transferee")
    await call.request("leader.transfer", [name])
    await _until_reported(lambda: view.leader == name)
    return pb.MoveLeaderResponse()


async def health_problem(
    service: Service, view: ClusterView, *, needs_leader: bool, needs_space: bool
) -> str | None:
    """Return the reason why `/health` fails, or None."""
    if needs_space and (view.full_disks or view.alarms):
        return "ALARM NOSPACE"
    if needs_leader and view.leader is None:
        return "RAFT NO LEADER"
    if needs_leader and view.problem:
        return view.problem
    return await service.problem(needs_ready=needs_leader)  # a hung node's view is out of date


def _out_of_space(view: ClusterView) -> list[int]:
    full = [member.id for member in view.members.values() if member.name in view.full_disks]
    return sorted({*full, *view.alarms})


async def _until_reported(is_reported: Callable[[], bool]) -> None:
    """Wait until the node has reported a change here, unless a later one has undone it."""
    with suppress(TimeoutError):
        async with asyncio.timeout(REPORT_WAIT_S):
            while not is_reported():  # noqa: ASYNC110 - another thread updates the view
                await asyncio.sleep(POLL_INTERVAL_S)


def _require_own_node(call: EtcdCall, name: str) -> None:
    """Fail if another node has responded, as it does after the port has lost its own."""
    member = call.view.members.get(name)
    if member is None or member.id != call.view.member_id:
        call.service.callers.renew()  # new clients try the port's own node first
        raise EtcdError(Code.UNAVAILABLE, "tremula: this member did not respond; try again")
