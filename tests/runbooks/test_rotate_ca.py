"""docs/runbooks/rotate-ca.md"""

import shutil
from pathlib import Path

import pytest
import trio
from trio.to_thread import run_sync as in_thread

from tests.harness.waiting import until
from tests.runbooks.runbook import read_steps
from tests.runbooks.site import Site
from tremula.client import TrioClient, open_trio_client
from tremula.errors import TremulaError
from tremula.net.tls import client_context


@pytest.mark.slow
async def test_no_write_fails_and_the_old_ca_ends(site: Site) -> None:
    """A client that gets the new files keeps writing, and one that does not is disconnected."""
    await in_thread(site.set_up)
    admin, old = site.workstation / "prod" / "admin", site.workstation / "old"
    shutil.copytree(admin, old)
    endpoints = [(site.address(name), 7470) for name in "abc"]
    written: list[int] = []

    def files(folder: Path) -> list[Path]:
        return [folder / name for name in ("ca.crt", "admin.crt", "admin.key")]

    async def write(client: TrioClient) -> None:
        while True:
            written.append(await client.put("k", b"v"))
            await trio.sleep(0.02)  # sleep: the pace of the writes

    def follow() -> None:
        for step in read_steps("rotate-ca"):
            site.execute(step)
            if step.command.startswith("cluster certs rotate-ca start"):
                shutil.copy(admin / "ca.crt", old)
                early = site.run("cluster certs rotate-ca switch --dir prod", exit_code=1)
                assert "c: it has not loaded the new ca.crt" in early

    async def has_no_connection() -> bool:
        status = await writer.request("certificate.status")
        return {each["issuer"] for each in status["clients"]} == {status["issuer"]}

    async with (
        open_trio_client(endpoints, tls=client_context(*files(admin))) as writer,
        open_trio_client(endpoints, tls=client_context(*files(old))) as outdated,
    ):
        await outdated.get("k")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, writer)
            await in_thread(follow)
            count = len(written)
            await until(has_no_connection, "the old CA's connections are closed")
            await until(lambda: len(written) > count + 5, "writes continue")
            nursery.cancel_scope.cancel()
        with pytest.raises(TremulaError):
            await outdated.get("k", timeout="500ms")
