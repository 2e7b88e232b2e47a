"""The hooks of the guides in a worker, called with a narrow token."""

import asyncio
import re
import runpy
from pathlib import Path

import pytest

from tests.harness.cli_node import run, running_node
from tests.harness.paths import ROOT
from tests.harness.worker_processes import HOOKS_READY, SUPERVISED, WorkerProcess
from tremula import ClientOptions, Forbidden, JobFailed, Vetoed, open_asyncio_client, open_client

GUIDES = ROOT / "docs/guides"
WORKER = [
    "handlers.manage:*",
    "topics.read:credits.*",
    "topics.read:carts.*",
    "keys.read:",
    "keys.write:",
]


def blocks(page: str) -> list[str]:
    return re.findall(r"```python\n(.*?)```", (GUIDES / page).read_text(), re.DOTALL)


@pytest.mark.slow
def test_the_guides_work(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """They are called from blocking code, from asyncio and from the command line."""
    hook, usage = blocks("calls.md")
    (tmp_path / "shop.py").write_text(hook + blocks("timers.md")[0])
    shop = runpy.run_path(str(tmp_path / "shop.py"))
    with running_node(tmp_path) as address, open_client(address) as first:
        root = first.tokens.create("admin", ["admin"])["token"]
        monkeypatch.setenv("TREMULA_TOKEN", root)
        monkeypatch.setenv("TREMULA_ENDPOINTS", address)
        with open_client() as admin:
            team = admin.tokens.create("team", WORKER)["token"]
            narrow = admin.tokens.create("web", ["topics.call:credits.spent"])["token"]
            with WorkerProcess(
                address, tmp_path, *SUPERVISED, "shop", TREMULA_TOKEN=team
            ) as worker:
                worker.wait_for(HOOKS_READY)
                capsys.readouterr()
                exec(usage, {**shop, "client": admin})
                assert capsys.readouterr().out.splitlines() == re.findall("# (.*)", usage)

                admin.put("credits/bob", 500)
                assert sorted(asyncio.run(spend_all(address, narrow))) == list(range(500))

                assert run("hook", "call", "spend", "5", "--key", "ann").out == "15\n"
                refused = run("hook", "call", "spend", "50", "--key", "ann")
                assert (refused.code, "not enough credits" in refused.err) == (1, True)

                admin.request(
                    "veto.set", [{"name": "small", "topics": "credits.*", "require": "json < 9"}]
                )
                with pytest.raises(Vetoed):
                    admin.call("spend", 10, key="ann")
                for key in ("ann", "ann", "bob"):
                    assert admin.call(shop["fill_cart"], 1, key=key) is None
                admin.call(shop["order_cart"], key="bob")
                (timer,) = run("hook", "timers", "carts", "--json").json["timers"]
                assert (timer["key"], timer["name"]) == ("ann", "idle")
                admin.call(shop["empty_cart"], key="ann")
                assert admin.get("carts/ann") is None


async def spend_all(address: str, token: str) -> list[int]:
    async with open_asyncio_client(address, options=ClientOptions(token=token)) as client:
        with pytest.raises(Forbidden):
            await client.call("carts", 1, topic="carts.filled")
        with pytest.raises(Forbidden):
            await client.timers("carts")
        return await asyncio.gather(
            *(client.call("spend", 1, key="bob", timeout="1m") for _ in range(500))
        )


@pytest.mark.slow
def test_the_three_forms_of_a_transfer(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A run needs the grant for its calls, and so does a reader of their outcomes."""
    *parts, usage = blocks("combining-hooks.md")
    (tmp_path / "bank.py").write_text("".join(parts))
    bank = runpy.run_path(str(tmp_path / "bank.py"))
    grants = [*WORKER, "jobs.work:bank", "topics.read:bank.*", "topics.publish:bank.*"]
    with running_node(tmp_path) as address, open_client(address) as first:
        monkeypatch.setenv("TREMULA_TOKEN", first.tokens.create("admin", ["admin"])["token"])
        monkeypatch.setenv("TREMULA_ENDPOINTS", address)
        with open_client() as admin:
            team = admin.tokens.create("team", [*grants, "topics.call:bank.*"])["token"]
            narrow = admin.tokens.create("narrow", grants)["token"]
            with WorkerProcess(
                address, tmp_path, *SUPERVISED, "bank", TREMULA_TOKEN=team
            ) as worker:
                worker.wait_for(HOOKS_READY)
                capsys.readouterr()
                exec(usage, {**bank, "client": admin})
                assert capsys.readouterr().out.splitlines() == re.findall("# (.*)", usage)
                handle = admin.start_workflow(bank["wire"], bank["Transfer"]("ann", "zoe", 5))
                with pytest.raises(JobFailed, match="no such account"):
                    handle.wait()
            assert admin.get("balances/ann", int) == 10
        with open_client(address, options=ClientOptions(token=narrow)) as client:
            seen = repr(client.job("bank", handle.id).timeline())
            assert not re.search("zoe|no such account", seen)
            call = ["hook.call", ["bank.credit", "ann", b"1", None, None, "credit", 1_000]]
            args = ["job.bank", handle.id, 1, [[handle.id, [call]]], "c", [0, *[False] * 3, []]]
            with pytest.raises(Forbidden, match=r"topics\.call"):
                client.request("workflow.call", args)
