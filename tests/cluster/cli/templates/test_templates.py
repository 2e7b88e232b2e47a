"""Templates against a real node: as a file handler, and through `cluster template`."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from cluster.cli.templates import store as template_store
from cluster.cli.templates.store import ClusterStore
from cluster.core.config.server_limits import ServerLimits
from hooks.handlers.file_updater import RELOAD_TIMEOUTS_MAX
from hooks.handlers.placeholders import FILE_VARIABLE, insert_path
from hooks.limits import DEFAULT_LIMITS
from hooks.templates.store import KEY, PREFIX, Query
from tests.cluster.client_cluster import client_of, cluster_of
from tests.harness.cli_node import run, running_node
from tests.harness.waiting import TIMEOUT_S, until, until_sync
from tremula.client import ClientOptions, blocking

TEMPLATE = '{% for each in keys(key("app/active", "app/blue/")) %}{{ each.value }};{% endfor %}\n'
CHECK = "! grep bad {file}"
HANDLER = """
[[hooks.handlers]]
name = "made"
type = "file"
template = "t.j2"
path = "made"
debounce = "1ms"
max_attempts = 1
check_command = "{check}"
reload_command = "{reload}"
"""


class Folder:
    """A directory with a template, its output, and a reload command that can be made to fail."""

    def __init__(self, path: Path) -> None:
        self.path, self.template, self.made = path, path / "t.j2", path / "made"
        self.blocker = path / "blocker"
        self.reload = f"test ! -e {self.blocker} && cat {{file}} >> {path}/reloads"
        self.template.write_text(TEMPLATE)
        (path / "reloads").touch()

    def reloads(self) -> list[str]:
        """Return the content of the file at each successful reload."""
        return (self.path / "reloads").read_text().splitlines()

    def is_reloaded(self, *contents: str) -> bool:
        return self.reloads() == [*contents] and not (self.path / ".made.tremula-reload").exists()


@pytest.fixture
def folder(tmp_path: Path) -> Folder:
    return Folder(tmp_path)


@pytest.mark.slow
def test_a_handler_follows_its_template(folder: Folder) -> None:
    """It reloads once per change, reports failures, and keeps a pending reload over a restart."""
    settings = HANDLER.format(check=CHECK, reload=folder.reload)

    def problem() -> str:
        return client.hooks.list()[0]["problem"] or ""

    def stage(*event: str) -> str:
        [row] = run("hook", "explain", *event, "--json", "-e", endpoint).json["handlers"]
        return str(row["stage"])

    with running_node(folder.path, settings) as endpoint, blocking.open_client(endpoint) as client:
        until_sync(lambda: folder.is_reloaded(""))
        client.hooks.set_publish_topics(["hooks.job.*"])  # which must hide nothing from it
        unrelated = client.put("app/green/1", "g")
        client.wait_handled("made", unrelated)
        assert client.hooks.history("made")["attempts"] == []
        assert stage(str(unrelated)) == "no_match"
        assert stage("--topic", "hooks.kv.write_committed", "--key", "app/green/1") == "no_match"
        assert stage("--topic", "hooks.kv.write_committed", "--key", "app/blue/1") == "would_run"
        client.wait_handled("made", switched := client.put("app/active", "app/green/"))
        assert stage(str(switched)) != "no_match"
        client.wait_handled("made", client.put("app/green/1", "g"))
        assert folder.is_reloaded("", "g;")
        client.put("app/green/2", "bad")
        until_sync(lambda: "the check failed" in problem())
        assert folder.made.read_text() == "g;\n"
        assert "g;bad" not in problem(), "callers without grants for the keys see it"
        folder.blocker.touch()
        client.put("app/green/2", "h")
        until_sync(lambda: "the reload failed" in problem())
        preview = run("template", "render", str(folder.path / "node.toml"), "-e", endpoint)
        assert preview.out == "g;h;\n"
    folder.blocker.unlink()
    inode = folder.made.stat().st_ino
    with running_node(folder.path, settings):
        until_sync(lambda: folder.is_reloaded("", "g;", "g;h;"))
    assert folder.made.stat().st_ino == inode
    folder.template.write_text("\n{% if %}")
    assert "t.j2:2: " in run("hook", "validate", str(folder.path / "node.toml")).out


@pytest.mark.slow
def test_a_handler_renders_without_an_event(folder: Folder) -> None:
    """It does so when it is first enabled, and after an edit of an included file."""
    settings = HANDLER.format(check=CHECK, reload=folder.reload) + "enabled = false\n"
    settings += '[limits.hooks]\nwatch_poll = "20ms"\n'
    folder.template.write_text('{% include "part.j2" %}\n')
    (folder.path / "part.j2").write_text("one")
    with running_node(folder.path, settings) as endpoint, blocking.open_client(endpoint) as client:
        until_sync(lambda: client.hooks.list()[0]["members"])
        assert not folder.made.exists()
        assert run("hook", "enable", "made", "-e", endpoint).code == 0
        until_sync(lambda: folder.is_reloaded("one"))
        with (folder.path / "part.j2").open("r+") as file:  # a truncated file would be rendered
            file.write("two")
        until_sync(lambda: folder.is_reloaded("one", "two"))


@pytest.mark.slow
def test_watch_follows_an_edit_in_a_subdirectory(folder: Folder, endpoint: str) -> None:
    """It needs neither a signal nor a change of the data."""
    part = folder.path / "parts" / "part.j2"
    part.parent.mkdir()
    part.write_text("one")
    folder.template.write_text('{% include "parts/part.j2" %}\n')
    command = [sys.executable, "-m", "cluster.cli", "template", "watch", str(folder.template)]
    command += [str(folder.made), "--reload", folder.reload, "-e", endpoint]
    with subprocess.Popen(command) as watcher:
        try:
            until_sync(lambda: folder.is_reloaded("one"))
            with part.open("r+") as file:  # a truncated file would be rendered
                file.write("second")
            until_sync(lambda: folder.is_reloaded("one", "second"))
        finally:
            watcher.terminate()


@pytest.mark.slow
def test_watch_with_a_narrow_token(folder: Folder, endpoint: str) -> None:
    """A reload that is pending at kill -9 runs at the next start, and only then."""
    admin = run("token", "create", "admin", "--role", "admin", "-e", endpoint).out.strip()
    token = run(
        "token",
        "create",
        "proxy",
        "--grant",
        "keys.read:app/",
        "-e",
        endpoint,
        environment={"TREMULA_TOKEN": admin},
    ).out.strip()
    environment = {"TREMULA_TOKEN": token, "TREMULA_ENDPOINTS": endpoint}
    words = ["template", "watch", str(folder.template), str(folder.made)]
    words += ["--check", CHECK, "--reload", folder.reload]
    command = [sys.executable, "-m", "cluster.cli", *words, "--debounce", "1ms"]
    with (
        subprocess.Popen(command, env={**os.environ, **environment}) as watcher,
        blocking.open_client(endpoint, options=ClientOptions(token=admin)) as client,
    ):
        try:
            until_sync(lambda: folder.is_reloaded(""))
            client.put("app/blue/1", "b")
            until_sync(lambda: folder.is_reloaded("", "b;"))
            folder.blocker.touch()
            client.delete("app/blue/1")
            until_sync(lambda: folder.made.read_text() == "\n")
            assert run(*words, "--once", environment=environment).code == 1
        finally:
            watcher.send_signal(signal.SIGKILL)
            watcher.wait(TIMEOUT_S)
        folder.blocker.unlink()
        for reloaded in (True, False):
            result = run(*words, "--once", "--json", environment=environment).json
            assert result == {"path": str(folder.made), "written": False, "reloaded": reloaded}
        client.put("app/active", "secret/")
    refused = run(*words, environment=environment)
    assert (refused.code, "keys.read" in refused.err) == (1, True)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--check", "nginx -t"], "--check: must contain {file}"),
        (["--mode", "rw"], "--mode: expected permissions"),
        (["--step-timeout", "13h"], "--step-timeout: expected"),
    ],
)
def test_invalid_options(folder: Folder, options: list[str], expected: str) -> None:
    """They are usage errors, which need no cluster."""
    result = run("template", "watch", str(folder.template), str(folder.made), *options)
    assert (result.code, expected in result.err) == (2, True)


@pytest.mark.slow
def test_an_executable_file_with_a_space_in_its_path(folder: Folder, endpoint: str) -> None:
    """The commands get the path inside any quotes, and may take longer than a handler."""
    made = folder.path / "it's $(made) here"
    words = ["template", "watch", str(folder.template), str(made), "--once", "-e", endpoint]
    words += ["--check", 'test -x "{file}"', "--reload", "test -f '{file}'"]
    assert run(*words, "--mode", "755", "--step-timeout", "1h").code == 0
    assert made.stat().st_mode & 0o777 == 0o755


@pytest.mark.parametrize("shell", [("sh", "-c"), ("/usr/bin/env", "bash", "-ec")])
@pytest.mark.parametrize(
    "script",
    [
        "echo_ {file}",
        'echo_ "{file}"',
        "echo_ '{file}'",
        """: "it's" \\' '"'; echo_ {file}""",
        "# it's a comment\necho_ {file}",
        """echo_ "$(echo_ '{file}')\"""",
        'echo_ "`echo_ {file}`"',
        ': "$( (:) )"; file=; echo_ "${file}{file}"',
        "cat <<END\n{file}\nEND",
        "cat <<'END'\n{file}\nEND",
        ": <<END; echo_ {file}\nit's\nEND",
    ],
)
def test_the_path_stays_text(shell: tuple[str, ...], script: str) -> None:
    """It arrives as one unchanged word in every quoting context."""
    path = "/a  b/'\"$(echo x)`echo y`;*\\ $HOME"
    arguments = insert_path([*shell, 'echo_() { printf "%s\\n" "$@"; }\n' + script], path)
    printed = subprocess.check_output(arguments, env={FILE_VARIABLE: path}, text=True)
    assert printed == f"{path}\n"


@pytest.mark.slow
def test_a_reload_that_keeps_timing_out_waits_for_a_change(folder: Folder) -> None:
    """The problem names the setting to raise."""
    reload = f"cat {{file}} >> {folder.path}/reloads; exec sleep 1000"
    settings = HANDLER.format(check=CHECK, reload=reload) + 'timeout = "500ms"\n'
    settings += '[limits.hooks]\nbackoff_first = "10ms"\nbackoff_max = "10ms"\n'
    with running_node(folder.path, settings) as endpoint, blocking.open_client(endpoint) as client:
        until_sync(lambda: "raise `timeout`" in str(client.hooks.list()))
        assert folder.reloads() == [""] * RELOAD_TIMEOUTS_MAX
        client.put("app/blue/1", "b")
        until_sync(lambda: "b;" in folder.reloads())


def test_a_loop_of_symbolic_links(folder: Folder) -> None:
    """It is a usage error, like any other template that cannot be read."""
    (loop := folder.path / "loop").symlink_to("loop")
    result = run("template", "watch", str(loop), str(folder.made))
    assert (result.code, "symbolic links" in result.err) == (2, True)


@pytest.mark.idle_clock
async def test_a_client_reads_several_pages_and_follows_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Queries beyond the limit of watches are polled."""
    monkeypatch.setattr(template_store, "WATCHES_MAX", 1)
    monkeypatch.setattr(template_store, "POLL_S", 0.01)
    limits = ServerLimits(page_rows_max=1)
    async with (
        cluster_of(1, limits) as cluster,
        client_of(cluster) as client,
        trio.open_nursery() as nursery,
    ):
        store = ClusterStore(client, DEFAULT_LIMITS, nursery)
        prefix, key = Query(PREFIX, "a/"), Query(KEY, "b")
        for name in ("a/1", "a/2"):
            await client.put(name, "x")
        assert await store.read([prefix, key]) == {prefix: [("a/1", b"x"), ("a/2", b"x")], key: []}
        for name in ("a/3", "b"):
            store.changed = trio.Event()
            await client.put(name, "x")
            await until(store.changed.is_set)
        nursery.cancel_scope.cancel()
