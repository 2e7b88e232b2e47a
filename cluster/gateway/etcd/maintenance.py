"""The member list, status, alarms and health."""

from __future__ import annotations

from typing import Final

from cluster.gateway.etcd import messages as pb
from cluster.gateway.etcd.call import Call
from cluster.gateway.etcd.errors import NO_LEADER, Code, EtcdError
from cluster.gateway.etcd.view import ClusterView
from cluster.gateway.service import Service
from cluster.protocol import LOCAL

VERSION: Final = {"etcdserver": "3.5.21", "etcdcluster": "3.5.0"}
"""The etcd whose behavior the port follows. Clients parse these and enable features by them."""
_GET, _NO_ALARM, _NOSPACE = 0, 0, 1


async def member_list(call: Call, request: pb.Message) -> pb.Message:
    """List the members. As in etcd, clients do this before they authenticate."""
    response = pb.MemberListResponse(header=call.header(0))
    for member in call.view.members.values():
        response.members.add(
            ID=member.id, name=member.name, peerURLs=[f"tremula://{member.address}"],
            clientURLs=[member.url] if member.url else [], isLearner=member.role == "learner",
        )  # fmt: skip
    return response


async def status(call: Call, request: pb.Message) -> pb.Message:
    state, view = await call.client.request("etcd.status", [LOCAL]), call.view
    leader = view.members.get(view.leader or "")
    errors = [] if leader else [NO_LEADER[1]]
    errors += [f"memberID:{member_id} alarm:NOSPACE " for member_id in _out_of_space(view)]
    roles = {member.id: member.role for member in view.members.values()}
    return pb.StatusResponse(
        header=call.header(state["revision"], state["term"]), version=VERSION["etcdserver"],
        dbSize=state["size_bytes"], dbSizeInUse=state["used_bytes"],
        leader=leader.id if leader else 0, raftTerm=view.term, raftIndex=state["applied_index"],
        raftAppliedIndex=state["applied_index"], errors=errors,
        isLearner=roles.get(view.member_id) == "learner",
    )  # fmt: skip


async def alarm(call: Call, request: pb.Message) -> pb.Message:
    """List the alarms: NOSPACE, while writes are refused for lack of disk space."""
    if request.action != _GET:
        raise EtcdError(
            Code.UNIMPLEMENTED, "tremula: alarms follow the free disk space, and clear themselves"
        )
    state = await call.client.request("etcd.status")
    response = pb.AlarmResponse(header=call.header(state["revision"], state["term"]))
    for member_id in _out_of_space(call.view) if request.alarm in (_NO_ALARM, _NOSPACE) else ():
        response.alarms.add(memberID=member_id, alarm=_NOSPACE)
    return response


async def health_problem(
    service: Service, view: ClusterView, *, needs_leader: bool, needs_space: bool
) -> str | None:
    """Return the reason why `/health` fails, or None."""
    if needs_space and view.full_disks:
        return "ALARM NOSPACE"
    if needs_leader and view.leader is None:
        return "RAFT NO LEADER"
    return (view.problem if needs_leader else None) or await service.problem()


def _out_of_space(view: ClusterView) -> list[int]:
    return [member.id for member in view.members.values() if member.name in view.full_disks]
