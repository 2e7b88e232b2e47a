"""Download a backup from the node that a client is connected to."""

from collections.abc import Callable

from cluster.core.system.blocking import in_thread
from cluster.features.backup.archive import ArchiveWriter, Progress, manifest_from
from tremula.client.api.requesting import Requesting


async def download_backup(
    client: Requesting,
    write: Callable[[bytes], object],
    passphrase: bytes | None,
    progress: Progress,
    is_local: bool = False,
) -> ArchiveWriter:
    """Pass a whole backup file to `write`, which may block. The passphrase is never sent.

    Once the file is durable, the caller sends `backup.finish`.
    """
    await client.request("backup.start", [is_local])
    number, writer = 0, None
    while True:
        chunk = await client.request("backup.read", [number])
        progress(chunk["done_bytes"], chunk["total_bytes"])
        if chunk["data"] is None:
            continue
        if writer is None:
            writer = await in_thread(
                ArchiveWriter, write, manifest_from(chunk["manifest"]), passphrase
            )
        await in_thread(writer.write, chunk["data"])
        if chunk["is_last"]:
            await in_thread(writer.finish)
            return writer
        number += 1
