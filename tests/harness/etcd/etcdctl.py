"""Run etcdctl against a store."""

import json
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

from tests.harness.etcd.processes import Background, background, run
from tests.harness.etcd.programs import program


class Etcdctl:
    """etcdctl with fixed endpoints, and timeouts that suit a busy machine."""

    def __init__(self, urls: Sequence[str], folder: Path, *options: str) -> None:
        self.folder = folder
        endpoints = f"--endpoints={','.join(urls)}"
        timeouts = "--dial-timeout=60s", "--command-timeout=60s"
        self.command = [program("etcd", "etcdctl"), endpoints, *timeouts, *options]

    async def __call__(self, *arguments: str, stdin: str = "") -> str:
        """Return the output. `endpoint health` prints it to standard error."""
        done = await run([*self.command, *arguments], self.folder, stdin)
        return (done.stdout or done.stderr).strip()

    async def json(self, *arguments: str) -> Any:
        return json.loads(await self("--write-out=json", *arguments))

    async def error(self, *arguments: str) -> str:
        """Return the message of a command that fails, or "" if it succeeds."""
        done = await run([*self.command, *arguments], self.folder, check=False)
        return done.stderr if done.returncode else ""

    async def grant(self, ttl_s: int) -> str:
        """Grant a lease, and return its id in hexadecimal."""
        return (await self("lease", "grant", str(ttl_s))).split()[1]

    def background(self, name: str, *arguments: str) -> AbstractAsyncContextManager[Background]:
        return background([*self.command, *arguments], self.folder / f"{name}.log")
