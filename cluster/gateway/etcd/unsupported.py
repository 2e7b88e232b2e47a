"""What to do instead of calling the methods of etcd's API that are not supported."""

import re
from typing import Final

from cluster.gateway.etcd.errors import Code, EtcdError

_INSTEAD: Final = {
    "maintenance/snapshot": "run `cluster backup create FILE`",
    "maintenance/downgrade": "run `cluster upgrade status`, and see `cluster.hold_entry_version`",
    "cluster/member/?add": "run `cluster member add`",
    "cluster/member/?remove": "run `cluster member remove`",
    "cluster/member/?promote": "run `cluster member promote`",
    "cluster/member/?update": "run `cluster member replace`",
    "auth/role": "run `cluster role`",
    "auth/": "run `cluster token`",
    "lock/": "run `etcdctl lock` or `cluster lock`, or use the client's own lock",
    "election/": "run `etcdctl elect` or `cluster elect`, or use the client's own election",
    "kv/rangestream": "call Range",
}
"""By a pattern for both the gRPC name and the JSON path. The first match applies."""


def unsupported(path: str) -> EtcdError:
    """Return the error for a call of an unknown method."""
    matches = (text for name, text in _INSTEAD.items() if re.search(f"[./]{name}", path.lower()))
    instead = next(matches, None)
    advice = f"; instead, {instead}" if instead else ""
    return EtcdError(Code.UNIMPLEMENTED, f"tremula: {path} is not supported{advice}")
