"""Types of the requests that download a backup."""

from typing import Annotated, Any, TypedDict

from tremula.requests.types.base import Doc


class BackupChunk(TypedDict):
    """The progress of a backup, and a part of it."""

    done_bytes: int
    total_bytes: int
    manifest: Annotated[dict[str, Any] | None, Doc("As in the backup file. Present with `data`.")]
    data: Annotated[bytes | None, Doc("Part of the Zstandard frame. If null, repeat the request.")]
    is_last: bool
