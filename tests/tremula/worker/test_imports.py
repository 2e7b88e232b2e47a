"""No two processes share what an import has opened, and all run the code of their supervisor."""

import os
import shutil
import signal
import socket
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.harness.growing_files import complete_lines
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.waiting import TIMEOUT_S, until_sync
from tests.tremula.worker.applications import SUPERVISORS, Application, result_of
from tremula import JobFailed
from tremula.runtime.processes.process_tree import read_process

pytestmark = pytest.mark.slow


@pytest.fixture(params=SUPERVISORS)
def app(request: Any, address: str, tmp_path: Path) -> Iterator[Application]:
    with Application(request.param, address, tmp_path) as application:
        yield application


def only_in(*supervisors: str) -> Any:
    return pytest.mark.parametrize("app", supervisors, indirect=True)


class Echo(BaseHTTPRequestHandler):
    """Responds with the path and the client's port, and keeps the connection open."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        body = f"{self.path[1:]} {self.client_address[1]}".encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))


@pytest.fixture
def web_port() -> Iterator[int]:
    with ThreadingHTTPServer((HOST, 0), Echo) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield server.server_port
        server.shutdown()


SESSION = """
import requests
session = requests.Session()
session.trust_env = False
def fetch(user): return session.get(f"http://127.0.0.1:{port}/{{user}}", timeout=60).text.split()
fetch("warm-up")
"""
OPENS_THREE = """
import pathlib, random, time, sqlalchemy as sql
engine = sql.create_engine("{url}")
users = sql.Table("users", sql.MetaData(), sql.Column("id", sql.Integer))
users.metadata.create_all(engine)
generator = random.Random()
def work(user):
    pathlib.Path(f"{{os.getpid()}}.pid").touch()
    while len(list(pathlib.Path().glob("*.pid"))) < 2:
        time.sleep(0.01)  # sleep: polls for the other process
    with engine.connect() as connection:
        row, backend = connection.execute(sql.text(f"SELECT {{user}}, pg_backend_pid()")).one()
    name, port = fetch(user)
    return [int(name), row], [os.getpid(), port, backend], generator.random()
"""


def test_each_process_has_its_own_connections_and_generator(
    app: Application, web_port: int, postgres_url: str
) -> None:
    """Every job gets its own response and row, and no random number repeats."""
    url = postgres_url.replace("postgresql:", "postgresql+psycopg:")
    app.start(SESSION.format(port=web_port) + OPENS_THREE.format(url=url), concurrency=2)
    handles = [app.submit(user) for user in range(20)]
    answers, owners, numbers = zip(*map(result_of, handles), strict=True)
    assert list(answers) == [[user, user] for user in range(20)]
    pids, ports, backends = map(set, zip(*owners, strict=True))
    assert len(pids) == len(ports) == len(backends) > 1
    assert len(set(numbers)) == 20


def test_a_preload_that_leaves_a_connection_is_refused(app: Application, web_port: int) -> None:
    """The message names the connection. After a reload, the old code stays."""
    app.start("IMPORTER = os.getpid()\ndef work(): return IMPORTER != os.getpid()", preload=True)
    assert app.run() is True
    app.write(SESSION.format(port=web_port) + "def work(): return 'new'")
    app.reload()
    app.process.wait_for(f"has left open a TCP connection to 127.0.0.1:{web_port}")
    assert "@on_startup" in app.process.log
    app.crash()
    assert app.run() is True


LEAVES_OTHERS = """
import socket, sqlite3
database = sqlite3.connect("users.db")
statistics = socket.socket(type=socket.SOCK_DGRAM)
statistics.connect(("127.0.0.1", {port}))
local = socket.socket(socket.AF_UNIX)
local.connect("server")
descriptor = local.detach()  # as a C library has it
"""


@only_in("worker")
def test_a_refusal_names_every_kind_of_connection(
    app: Application, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker does not start."""
    monkeypatch.chdir(app.folder)  # the path of a Unix socket must be short
    (port,) = free_port_numbers(1)
    with socket.create_server("server", family=socket.AF_UNIX):
        app.start(LEAVES_OTHERS.format(port=port), preload=True)
        log = app.refusal()
    for each in ("UDP connection to", "Unix socket 'server'", f"database {app.folder}/users.db"):
        assert each in log


HARMLESS = """
import logging.handlers, socket, sqlite3, prometheus_client, tremula
prometheus_client.start_http_server({metrics}, "127.0.0.1")
handler = logging.handlers.SysLogHandler(("127.0.0.1", {logs}), socktype=socket.SOCK_STREAM)
memory = sqlite3.connect(":memory:")
sqlite3.connect("closed.db").close()
client = tremula.open_client()
client.get("warm-up")
def work(): return client.get("missing") is None and os.getpid()
"""
QUERY = """
from django.db import connection
connection.cursor().execute("SELECT 1")
"""


def test_a_preload_may_listen_and_log(app: Application, address: str, postgres_url: str) -> None:
    """Our client and Django's connections do not count either. Django's supervisor imports too."""
    (metrics,) = free_port_numbers(1)
    with socket.create_server((HOST, 0)) as logs:
        source = HARMLESS.format(metrics=metrics, logs=logs.getsockname()[1])
        source = source.replace("open_client()", f"open_client({address!r})")
        url = httpx.URL(postgres_url)
        database = {"HOST": HOST, "PORT": url.port, "USER": "postgres", "NAME": url.path[1:]}
        database["ENGINE"] = "django.db.backends.postgresql"
        app.start(
            source + (QUERY if app.supervisor == "django" else ""),
            preload=True,
            settings=f"DATABASES = dict(default={database})",
            app__models="from app import tasks",
        )
        first = app.run()
        app.crash()
        assert app.run() not in (first, False)
        page = httpx.get(f"http://{HOST}:{metrics}", trust_env=False, timeout=TIMEOUT_S)
        assert "python_info" in page.text


METRICS = "import prometheus_client\nprometheus_client.start_http_server({}, '127.0.0.1')\n"


def test_an_import_that_opens_a_port_fails_the_start(app: Application) -> None:
    """It does so even if one process would be enough for now."""
    app.start(METRICS.format(*free_port_numbers(1)))
    assert "declare preload = true" in app.refusal()


@only_in("worker", "node")
def test_an_import_that_opens_a_port_fails_a_reload(app: Application) -> None:
    """One that can be repeated works."""
    app.start(METRICS.format(0) + "def work(): return 'old'")
    assert app.run() == "old"
    app.write(METRICS.format(*free_port_numbers(1)) + "def work(): return 'new'")
    app.reload()
    app.process.wait_for("declare preload = true")
    app.crash()
    assert app.run() == "old"


VERSIONED = """
import importlib, pkgutil, traceback
from app import plugins, shop
from spaces.inner import part
def work():
    import late
    from app.plugins import first
    try:
        shop.fail()
    except ZeroDivisionError as error:
        line = traceback.extract_tb(error.__traceback__)[-1].line
    listed = [each.name for each in pkgutil.iter_modules(plugins.__path__)]
    return [shop.VERSION, part.VERSION, late.VERSION, first.VERSION, line, listed]
"""


def release(version: int) -> dict[str, str]:
    names = "spaces__inner__part", "late", "app__plugins__first", f"app__plugins__v{version}"
    files = dict.fromkeys(names, f"VERSION = {version}")
    files["app__shop"] = f"VERSION = {version}\ndef fail():\n    {version} / 0"
    return files


def test_a_new_process_runs_the_code_of_its_supervisor(app: Application) -> None:
    """The files are changed, broken and deleted, and their symlink moves. Only a reload counts."""

    def expect(version: int) -> None:
        app.crash()
        app.crash()  # the spare is older than the change
        assert app.run() == [*[version] * 4, f"{version} / 0", ["first", f"v{version}"]]

    def add_package() -> None:
        (app.code / "app/plugins").mkdir(parents=True)
        (app.code / "app/plugins/__init__.py").touch()

    add_package()
    app.start(VERSIONED, **release(1))
    app.run()
    app.write("def (", settings="def (", **release(22))
    expect(1)
    shutil.rmtree(app.folder / "release")
    expect(1)
    (app.folder / "next").mkdir()
    app.code.unlink()
    app.code.symlink_to("next")
    add_package()
    app.write(VERSIONED, **release(3))
    expect(1)
    app.reload()
    until_sync(lambda: app.run()[0] == 3)


RELOADING = """
import importlib, inspect, prices, app.rates
def work():
    modules = map(importlib.reload, [prices, app.rates])
    return [[each.VALUE, inspect.getsource(each).strip()] for each in modules]
"""


@only_in("worker")
def test_a_module_that_the_code_reloads_comes_from_the_disk(app: Application) -> None:
    """The saved copy does not defeat `importlib.reload`."""
    app.start(RELOADING, prices="VALUE = 1", app__rates="VALUE = 1")
    app.run()
    app.write(RELOADING, prices="VALUE = 22", app__rates="VALUE = 22")
    assert app.run() == [[22, "VALUE = 22"]] * 2


@only_in("worker", "node")
def test_the_code_outlasts_its_template(app: Application) -> None:
    """The kernel may kill the process that forks the others."""
    app.start("def work(): return 'old', os.getppid()")
    _, keeper = app.run()
    app.write("def work(): return 'new', os.getppid()")
    os.kill(read_process(keeper).parent, signal.SIGKILL)
    app.process.wait_for(*(["running up to", 2] if app.supervisor == "worker" else ["host died"]))
    assert app.run()[0] == "old"


@only_in("worker")
def test_a_template_that_hangs_is_replaced(app: Application) -> None:
    """Its successor forks the processes that it would not."""
    app.start("def work(): return os.getppid()", preload=True)  # so that there is no spare
    os.kill(read_process(app.run()).parent, signal.SIGSTOP)
    app.crash()
    assert app.run()


RECORDS = """
import atexit, time, tremula
def note(what):
    with open("notes", "a") as file: print(what, os.getpid(), file=file)
while os.path.exists("closed"):
    time.sleep(0.01)  # sleep: polls for the test's file
note("import")
tremula.on_startup(lambda: note("start"))
atexit.register(note, "exit")
def work(seconds=0):
    time.sleep(seconds)  # sleep: a job that hangs
    return os.getpid()
"""


def notes(app: Application) -> list[tuple[str, int]]:
    return [(what, int(pid)) for what, pid in map(str.split, complete_lines(app.folder / "notes"))]


@only_in("worker", "node")
def test_the_job_after_a_killed_one_waits_for_no_import(app: Application) -> None:
    """It runs in the spare, which starts up only then. No import is wasted."""
    app.start(RECORDS)
    first = app.run()
    (_, spare) = (pid for what, pid in notes(app) if what == "import")
    assert ("start", spare) not in notes(app)
    (app.folder / "closed").touch()
    with pytest.raises(JobFailed):
        result_of(app.submit(600, timeout="200ms"))
    assert app.run() == spare != first
    (app.folder / "closed").unlink()
    until_sync(lambda: sum(what == "import" for what, _ in notes(app)) == 3)
    assert app.process.stop() == 0
    *_, (_, unused), last = notes(app)
    assert last == ("exit", spare)  # so the unused one cannot overwrite what it saves
    assert [what for what, pid in notes(app) if pid == unused] == ["import", "exit"]


@only_in("worker")
def test_a_job_takes_the_first_process_that_is_free(app: Application) -> None:
    """It does not stay with one that is still importing."""
    app.start(RECORDS + WAITS, concurrency=3)
    app.run("")
    (app.folder / "closed").touch()
    handles = [app.submit("go") for _ in range(3)]
    until_sync(lambda: all(each.info()["state"] == "running" for each in handles))
    (app.folder / "go").touch()
    assert len({result_of(each) for each in handles}) <= 2


WAITS = """
def work(file):
    while file and not os.path.exists(file):
        time.sleep(0.01)  # sleep: polls for the test's file
    return os.getpid()
"""


def test_a_job_waits_while_the_import_fails(app: Application) -> None:
    """A database that the import needs may be down. That uses no attempt."""
    (app.folder / "database").touch()
    app.start("os.stat('database')\nwork = os.getpid")
    app.run()
    (app.folder / "database").unlink()
    app.crash()
    app.crash()
    waiting = app.submit()
    app.process.wait_for("cannot load the code")
    (app.folder / "database").touch()
    assert result_of(waiting)
