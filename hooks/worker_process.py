"""A Python process that responds to msgpack messages, as those for conditions and templates do."""

import os
import sys
from collections.abc import Mapping
from subprocess import PIPE
from typing import Any, Self

import msgpack
import trio

from hooks.system_ports import Spawn


class WorkerProcess:
    """A worker and its message stream, which raises BrokenResourceError once it has exited."""

    def __init__(self, process: trio.Process) -> None:
        assert process.stdio is not None, "it has both pipes"
        self.process = process
        self.has_responded = False
        self._stream = process.stdio
        self._responses = msgpack.Unpacker()

    @classmethod
    async def start(cls, module: str, spawn: Spawn, environment: Mapping[str, str]) -> Self:
        """Run a module with this process's import path. Raises OSError."""
        command = [sys.executable, "-P", "-m", module]
        env = {**environment, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
        return cls(await spawn(command, stdin=PIPE, stdout=PIPE, start_new_session=True, env=env))

    async def exchange(self, message: object) -> list[Any]:
        await self._stream.send_all(msgpack.packb(message))
        return await self.receive()

    async def receive(self) -> list[Any]:
        while (response := next(self._responses, None)) is None:
            if not (data := await self._stream.receive_some()):
                raise trio.BrokenResourceError
            self._responses.feed(data)
        self.has_responded = True
        return list(response)

    async def stop(self) -> int | None:
        """Kill the worker, even if the caller is cancelled, and return its exit status."""
        with trio.CancelScope(shield=True):
            self.process.kill()
            await self._stream.aclose()
            await self.process.wait()
        return self.process.returncode
