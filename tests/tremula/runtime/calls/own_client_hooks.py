"""Hooks that write with clients of their own. The event's payload is the node's address."""

import asyncio
import subprocess
import sys

import tremula
from tremula import HookContext, hook

PUT = "import sys, tremula\nwith tremula.open_client(sys.argv[1]) as c: c.put(sys.argv[2], b'')"


@hook("go", start="earliest", timeout="30s")
def blocking(context: HookContext) -> None:
    endpoint = context.event.payload.decode()
    with tremula.open_client(endpoint) as client:
        client.put("blocking", b"")
    subprocess.run(
        [sys.executable, "-c", PUT, endpoint, "subprocess"],
        check=True,
        env=context.subprocess_env(),
    )


@hook("go", start="earliest", timeout="30s", loop="asyncio")
async def on_asyncio(context: HookContext) -> None:
    endpoint = context.event.payload.decode()
    async with tremula.open_asyncio_client(endpoint) as client:
        await client.put("asyncio", b"")
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-c", PUT, endpoint, "child", env=context.subprocess_env()
    )
    assert await child.wait() == 0
