"""Leave free pages in the state of a real cluster, for `cluster defrag` to reclaim."""

from tests.harness.waiting import until
from tremula.client import TrioClient

MIB = 1 << 20
SECRET = b"a value that was deleted;"


async def fill_and_free(client: TrioClient, *, freed_mib: int, kept_mib: int) -> int:
    """Leave free pages that hold SECRET, and keys under `kept/`. Return the first revision left."""
    await client.request("capture.set", ["kept/", "none"])
    for number in range(2 * kept_mib):
        await client.put(f"kept/{number}", bytes(MIB // 2))
    for _ in range(2 * freed_mib):
        last = await client.request("publish", ["bulk", None, SECRET * (MIB // 2 // len(SECRET))])
    await client.request("publish", ["bulk", None, b""])
    await client.request("retention.set", ["bulk", None, 1])

    async def is_trimmed() -> bool:
        return bool((await client.request("retention.list"))[0]["trimmed_to"] >= last)

    await until(is_trimmed)
    return int(last) + 1
