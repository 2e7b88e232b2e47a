"""The choice between trio and asyncio, for a small project in a fresh interpreter."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.paths import ROOT

# The name of a function starts with the loop that it must get.
MIXED = {
    "helpers": """
import asyncio, functools, trio
async def nap(): await trio.sleep(0)
async def doze(): await asyncio.sleep(0)
class Base:
    async def inner(self): await doze()
class Service(Base):
    async def old(self): await nap()
    async def new(self): await self.inner()
def logged(function):
    async def wrapper(context): return await function(context)
    return wrapper
class Proxy:
    def __getattribute__(self, name): raise SystemExit("detection ran user code")
""",
    "late/__init__": "raise SystemExit('detection imported a module')",
    "late/old": "from . import deep",
    "late/deep": "import trio",
    "late/new": "import asyncio\nif __name__ == '__main__': asyncio.run(main())",
    "main": """
import asyncio, functools, aiohttp, httpx, trio, helpers, tremula
from django.db.models import Model
from asgiref.sync import sync_to_async
from asyncio import gather as together
service, proxy, table = helpers.Service(), helpers.Proxy(), {"a": [helpers.doze]}
large, shared = {n: [n] for n in range(200_000)}, httpx.AsyncClient(verify=False)
async def trio_plain(c): return proxy, large
async def trio_direct(c): await trio.sleep(0)
async def trio_helper(c): await helpers.nap()
async def trio_method(c): await service.old()
async def trio_dynamic(c): await getattr(helpers, c.key)()
async def trio_shared_httpx(c): await shared.get(c.key)
async def trio_own_loop(c): asyncio.run(helpers.doze())
async def trio_client_only(c): await c.client.put("k", aiohttp.__version__)
async def trio_own_client(c):
    async with tremula.open_trio_client(): pass
async def trio_late(c):
    from late.old import work
    await work()
async def trio_orm(c): await trio_plain(Model.objects.get())
async def asyncio_orm(c): await Model.objects.aget()
async def asyncio_orm_thread(c): await sync_to_async(Model.objects.get)()
async def asyncio_alias(c): await together()
async def asyncio_helper(c): await helpers.doze()
async def asyncio_method(c): await service.new()
async def asyncio_table(c): await table[c.key][0]()
async def asyncio_library(c):
    async with aiohttp.ClientSession(): pass
async def asyncio_library_and_httpx(c): await shared.get(await aiohttp.request())
async def asyncio_own_client(c):
    async with tremula.open_asyncio_client(): pass
async def asyncio_late_library(c):
    import asyncpg
    await asyncpg.connect()
async def asyncio_late(c):
    from late import new
    await new.work()
@tremula.hook(loop="asyncio")
async def asyncio_declared(c): pass
asyncio_decorated, trio_decorated = helpers.logged(asyncio_helper), helpers.logged(trio_helper)
asyncio_partial = functools.partial(service.new)
asyncio_wrapped = functools.lru_cache(asyncio_helper)
asyncio_lambda = lambda c: helpers.doze()
""",
}
WITHOUT_TRIO = {
    "db": "import asyncpg\npool = None",
    "main": """
import db
async def asyncio_pool_that_another_handler_opens(c): await db.pool.execute()
async def trio_client_only(c): await c.client.get("k")
""",
}
WITHOUT_ASYNCIO = {"main": "import httpx\nasync def trio_httpx(c): await httpx.AsyncClient().get()"}
UNRELATED_TRIO = {
    "other": "import trio",
    "db": "import asyncpg\npool = None",
    "main": """
import asyncpg, db, httpx, other
async def asyncio_both(c): await httpx.AsyncClient().get(await asyncpg.connect())
async def asyncio_pool_that_is_not_open_yet(c): await db.pool.execute()
""",
}
ODD_OBJECTS = """
import asyncio, sys, types, unittest.mock
import cryptography.hazmat.primitives.hashes
def refuse(*args): raise RuntimeError("outside of a request")
class Meta(type): __getattribute__ = __eq__ = __hash__ = refuse
class Closed(metaclass=Meta): __getattribute__ = __bool__ = __str__ = __call__ = refuse
class Lazy(types.ModuleType): __dict__ = property(refuse)
class Misplaced: __module__ = Closed()
misnamed = types.ModuleType("misnamed")
misnamed.__file__, misnamed.__name__ = [], Closed()
closed, lazy, asyncio_mock = Closed(), Lazy("lazy"), unittest.mock.AsyncMock()
generated = eval("type('Generated', (), {})", {})
odd = [Closed, closed, lazy, Misplaced, misnamed, generated, asyncio_mock, None]
sys.modules.update({f"odd{n}": each for n, each in enumerate(odd)} | {1: sys})
async def asyncio_direct(c): await asyncio.sleep(0, odd)
async def asyncio_like_its_module(c): await closed(lazy, misnamed, generated, Misplaced)
"""
WITH_A_SETTING = """
import asyncio, httpx, trio
from django.db.models import Model
async def nap(): await trio.sleep(0)
async def trio_direct(c): await trio.sleep(0)
async def trio_helper(c): await nap()
async def trio_scope(context): context.cancel_scope.shield = True
async def trio_own_loop(c): asyncio.run(asyncio.sleep(0))
async def trio_orm(c): Model.objects.get()
async def asyncio_direct(c): await asyncio.sleep(0)
async def LOOP_client_only(c): await c.client.get("k")
async def LOOP_portable(c): await httpx.AsyncClient().get()
async def LOOP_either(c): await (trio if c.key else asyncio).sleep(0)
"""
CHOOSE = """
import json, main
from tremula.runtime.loading.decisions import choose_loop
names = [name for name in vars(main) if name.startswith(("trio_", "asyncio_"))]
print(json.dumps({name: choose_loop(vars(main)[name]) for name in names}))
"""


@pytest.mark.slow
@pytest.mark.parametrize("project", [MIXED, WITHOUT_TRIO, WITHOUT_ASYNCIO, UNRELATED_TRIO])
def test_each_function_gets_the_loop_that_it_needs(project: dict[str, str], tmp_path: Path) -> None:
    """The choice follows the user's code, and neither runs nor imports any of it."""
    check_choices(project, tmp_path)


@pytest.mark.parametrize("loop", ["asyncio", "trio"])
def test_the_projects_loop_yields_to_plain_use_of_the_other(loop: str, tmp_path: Path) -> None:
    """A released hook that calls trio works on a cluster that `cluster init` has set to asyncio."""
    check_choices({"main": WITH_A_SETTING.replace("LOOP", loop)}, tmp_path, loop)


def test_odd_globals_and_modules_do_not_break_the_choice(tmp_path: Path) -> None:
    """Libraries put proxies and lazy objects in both places."""
    main = "from odd import asyncio_direct, asyncio_like_its_module, asyncio_mock\n"
    main += "async def asyncio_like_the_project(c): await unknown()"
    check_choices({"odd": ODD_OBJECTS, "main": main}, tmp_path)


def check_choices(project: dict[str, str], tmp_path: Path, loop: str = "") -> None:
    for name, text in project.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / f"{name}.py").write_text(text)
    command = [sys.executable, "-c", CHOOSE]
    environment = {"PYTHONPATH": str(ROOT), "TREMULA_LOOP": loop}
    chosen = json.loads(subprocess.check_output(command, cwd=tmp_path, env=environment))
    assert chosen
    assert chosen == {name: name.partition("_")[0] for name in chosen}
