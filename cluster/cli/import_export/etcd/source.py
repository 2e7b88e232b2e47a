"""Read from the etcd that is imported. Nothing here writes to it."""

from collections.abc import AsyncGenerator
from typing import Final

from google.protobuf.message import DecodeError

from cluster.cli.import_export.etcd.channel import CallFailed, Channel, NoResponse
from cluster.features.etcd.view import numeric_id
from cluster.gateway.etcd import messages as pb
from cluster.gateway.etcd.errors import AUTH_NOT_ENABLED, Code

PAGE_KEYS_MIN: Final = 16
PAGE_KEYS_MAX: Final = 1_000
PAGE_BYTES: Final = 4 << 20  # the number of keys adapts to this


class EtcdSource:
    """One etcd endpoint. All methods raise NoResponse or CallFailed."""

    def __init__(self, channel: Channel, user: str | None, password: str) -> None:
        self._channel = channel
        self._credentials = None if user is None else {"name": user, "password": password}
        self._metadata: dict[str, str] = {}
        self._cluster_id = 0

    async def log_in(self) -> None:
        """Get a token. Like etcdctl, ignore the credentials if authentication is off."""
        self._metadata = {}
        if self._credentials is None:
            return
        try:
            response = await self._send("Auth/Authenticate", **self._credentials)
        except CallFailed as error:
            if error.code != AUTH_NOT_ENABLED.code:
                raise
        else:
            self._metadata = {"token": response.token}

    async def revision(self) -> int:
        """Return the current revision, with a linearizable read."""
        header = (await self._call("KV/Range", key=b"\0", count_only=True)).header
        self._cluster_id = header.cluster_id
        return int(header.revision)

    def is_port_of(self, cluster_id: str) -> bool:
        """Check whether the last revision came from the etcd port of this Tremula cluster."""
        return self._cluster_id == numeric_id(cluster_id)

    async def pages(self, revision: int) -> AsyncGenerator[pb.Message]:
        """Yield all keys at a revision. A page's `count` includes the keys of later pages."""
        key, limit = b"\0", PAGE_KEYS_MIN
        while True:
            fields = {"key": key, "range_end": b"\0", "limit": limit, "revision": revision}
            yield (page := await self._call("KV/Range", **fields))
            if not (page.more and page.kvs):
                return
            key = page.kvs[-1].key + b"\0"
            fitting = limit * PAGE_BYTES // page.ByteSize()
            limit = max(PAGE_KEYS_MIN, min(fitting, 4 * limit, PAGE_KEYS_MAX))

    async def lease_ids(self) -> set[int]:
        """Return the ids of all leases."""
        return {lease.ID for lease in (await self._call("Lease/LeaseLeases")).leases}

    async def granted_ttl_s(self, lease_id: int) -> int:
        """Return the TTL with which a lease was granted, or 0 if it is gone."""
        return int((await self._call("Lease/LeaseTimeToLive", ID=lease_id)).grantedTTL)

    async def _call(self, method: str, **fields: object) -> pb.Message:
        """Make a call, and retry it once if the connection was lost or the token has expired."""
        try:
            return await self._send(method, **fields)
        except CallFailed as error:
            if error.code not in (Code.UNAUTHENTICATED, Code.UNAVAILABLE):
                raise
        except NoResponse:
            pass
        await self.log_in()
        return await self._send(method, **fields)

    async def _send(self, method: str, **fields: object) -> pb.Message:
        name = method.partition("/")[2]
        request = pb.CLASSES[f"{name}Request"](**fields).SerializeToString()
        response = await self._channel.call(f"/etcdserverpb.{method}", request, self._metadata)
        try:
            return pb.CLASSES[f"{name}Response"].FromString(response)
        except DecodeError:
            raise NoResponse(f"the response to {name} is not a valid etcd response") from None
