"""Authentication. The password of `Authenticate` is a token of the cluster, and so is its result.

The nodes check every token and certificate. The port itself keeps no sessions, so a token works on
every node and across restarts.
"""

from cluster.gateway.etcd import messages as pb
from cluster.gateway.etcd.call import EtcdCall
from cluster.gateway.etcd.errors import AUTH_FAILED, AUTH_NOT_ENABLED, EtcdError
from tremula.errors import Unauthorized


async def authenticate(call: EtcdCall, request: pb.Message) -> pb.Message:
    """Verify the password. The user name is ignored, because a token identifies its holder."""
    token = request.password.strip()
    if token and await _is_accepted(call, token):
        return pb.AuthenticateResponse(header=call.header(0), token=token)
    # etcd's clients continue without a token after AUTH_NOT_ENABLED. They must not fall back to the
    # rights of their certificate because of a wrong password.
    is_open = call.peer.certificate is None and await _is_accepted(call, "")
    raise EtcdError(*(AUTH_NOT_ENABLED if is_open else AUTH_FAILED))


async def _is_accepted(call: EtcdCall, token: str) -> bool:
    try:
        async with call.lease(token) as caller:
            await caller.client.request("ping")
    except Unauthorized:
        return False
    return True
