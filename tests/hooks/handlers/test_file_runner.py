"""File handlers on a real file system: atomic writes, when they render, and their errors."""

import os
import threading
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from hooks.handlers.file_runner import FileRunner
from hooks.limits import HookLimits
from tests.harness.waiting import TIMEOUT_S, until
from tests.hooks.fake_cluster import FakeCluster, FakePort
from tests.hooks.workbench import attempt, definition
from tremula.runtime.calls.outcomes import Failed, Outcome, Succeeded
from tremula.runtime.tasks import causes

HEADER = "# Made by the handler h: changes are overwritten.\n"


class Bench:
    """A file handler with its cluster, its log and its file."""

    def __init__(self, folder: Path, limits: HookLimits | None = None, **keys: Any) -> None:
        self.path = folder / "made"
        self.cluster = FakeCluster()
        self.port = FakePort(self.cluster, "a")
        self.handler = definition(type="file", **{"path": str(self.path), **keys})
        self.runner = FileRunner(self.port, limits=limits or HookLimits())

    def begin(self) -> None:
        """Define the handler's group, which fixes its starting position in the log."""
        group = self.handler.group_of("a")
        self.cluster.do("group.define", group, self.handler.pattern.text, 1, "latest", 0)

    async def run(self) -> Outcome:
        return await self.runner.execute(attempt(self.handler))

    @property
    def text(self) -> str:
        return self.path.read_text()


def fail_on_problem(handler: str, problem: str | None) -> None:
    raise AssertionError(f"{handler}: {problem}")


def error_of(outcome: Outcome) -> str:
    assert isinstance(outcome, Failed), outcome
    return outcome.error


async def test_file_is_rendered_at_startup_and_on_each_change(tmp_path: Path) -> None:
    """The file is always rendered from the current state, regardless of the event."""
    bench = Bench(tmp_path)
    bench.begin()
    async with trio.open_nursery() as nursery:
        handlers = [bench.handler, definition(name="other")]
        nursery.start_soon(bench.runner.run, handlers, fail_on_problem)
        await until(bench.path.exists)
        nursery.cancel_scope.cancel()
    assert bench.text == HEADER + "10.0.0.1\ta\n10.0.0.2\tb\n"
    bench.cluster.members.append(("c", "10.0.0.3:7471"))
    outcome = await bench.run()
    assert isinstance(outcome, Succeeded)
    assert "3 entries" in outcome.output
    assert bench.text.endswith("10.0.0.3\tc\n")
    bench.cluster.members.clear()
    await bench.run()
    assert bench.text == HEADER


async def test_no_change_is_missed_before_the_group_exists(tmp_path: Path) -> None:
    """A change between the first render and the creation of the group is rendered."""
    bench = Bench(tmp_path, source="hosts/")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(bench.runner.run, [bench.handler], fail_on_problem)
        await until(bench.path.exists)
        bench.cluster.put("hosts/early", b"10.0.0.1")
        await trio.testing.wait_all_tasks_blocked()
        assert "early" not in bench.text
        bench.begin()
        await until(lambda: "early" in bench.text)
        nursery.cancel_scope.cancel()


async def test_keys_below_a_prefix_are_its_source(tmp_path: Path) -> None:
    """Entry names omit the prefix, and other keys are ignored."""
    bench = Bench(tmp_path, source="hosts/")
    bench.cluster.put("hosts/web", b"10.1.0.1")
    bench.cluster.put("host", b"10.9.9.9")
    assert isinstance(await bench.run(), Succeeded)
    assert bench.text == HEADER + "10.1.0.1\tweb\n"


async def test_invalid_entry_is_omitted_and_logged_once(tmp_path: Path) -> None:
    """The attempt succeeds and lists the omitted entry, which is logged only once."""
    bench = Bench(tmp_path, source="hosts/")
    bench.cluster.put("hosts/web", b"10.1.0.1")
    bench.cluster.put("hosts/bad", b"\xff")
    for _ in range(2):
        outcome = await bench.run()
        assert isinstance(outcome, Succeeded)
        assert "left out: bad: its value is not text" in outcome.output
    assert bench.port.log.messages("warning") == ["left out of a rendered file"]
    bench.cluster.put("hosts/bad", b"10.1.0.2")
    await bench.run()
    assert bench.text.count("\n") == 3


async def test_an_unchanged_file_is_not_written(tmp_path: Path) -> None:
    """An unchanged file keeps its inode, and outside changes to content or mode are reverted."""
    bench = Bench(tmp_path, mode=0o640)
    await bench.run()
    first = bench.path.stat()
    assert first.st_mode & 0o777 == 0o640
    outcome = await bench.run()
    assert isinstance(outcome, Succeeded)
    assert "unchanged" in outcome.output
    assert bench.path.stat().st_ino == first.st_ino
    right = bench.text
    bench.path.write_text(right.replace("10.0.0.1", "10.9.9.9"))
    await bench.run()
    assert bench.text == right
    bench.path.chmod(0o600)
    await bench.run()
    assert bench.path.stat().st_mode & 0o777 == 0o640
    assert os.listdir(tmp_path) == ["made"]


@pytest.mark.slow
async def test_a_reader_never_sees_half_a_file(tmp_path: Path) -> None:
    """Every read during repeated rewrites returns a complete version of the file."""
    bench = Bench(tmp_path, source="hosts/")
    whole: set[bytes] = set()
    readings: list[bytes] = []
    stop = threading.Event()

    def read() -> None:
        while not stop.is_set():
            readings.append(bench.path.read_bytes())

    for number in range(400):
        bench.cluster.put(f"hosts/{number:04}", b"10.0.0.1")
    await bench.run()
    reader = threading.Thread(target=read)
    reader.start()
    try:
        for number in range(150):
            bench.cluster.put("hosts/0000", b"10.0.1.%d" % number)
            whole.add(bench.path.read_bytes())
            assert isinstance(await bench.run(), Succeeded)
    finally:
        stop.set()
        await trio.to_thread.run_sync(reader.join)
    whole.add(bench.path.read_bytes())
    torn = [content for content in readings if content not in whole]
    assert torn == []
    assert len(set(readings)) > 1, "the reader saw it change"


async def test_leftover_temporary_file_is_replaced(tmp_path: Path) -> None:
    """A leftover temporary file is recreated, even if it has been replaced by a symlink."""
    bench = Bench(tmp_path)
    victim = tmp_path / "victim"
    victim.write_text("precious")
    (tmp_path / ".made.a.h.new").symlink_to(victim)
    assert isinstance(await bench.run(), Succeeded)
    assert victim.read_text() == "precious"
    assert sorted(os.listdir(tmp_path)) == ["made", "victim"]


async def test_a_link_or_a_folder_is_refused(tmp_path: Path) -> None:
    """Neither is replaced or followed, and the error says what to do."""
    bench = Bench(tmp_path)
    target = tmp_path / "target"
    target.write_text("precious")
    bench.path.symlink_to(target)
    assert "symbolic link: name the file itself" in error_of(await bench.run())
    assert target.read_text() == "precious"
    assert bench.path.is_symlink()
    bench.path.unlink()
    bench.path.mkdir()
    assert "not a regular file" in error_of(await bench.run())
    assert sorted(os.listdir(tmp_path)) == ["made", "target"]


@pytest.mark.parametrize("path", ["/no/such/folder/hosts", "/proc/hosts"])
async def test_unwritable_directory_fails_the_attempt(tmp_path: Path, path: str) -> None:
    """The error includes the path and the operating system's reason."""
    bench = Bench(tmp_path, path=path)
    bench.begin()
    error = error_of(await bench.run())
    assert error.startswith(f"{path} cannot be written: ")


@pytest.mark.parametrize("by_event", [True, False])
async def test_failed_initial_render_is_reported_until_it_succeeds(
    tmp_path: Path, by_event: bool
) -> None:
    """A failed initial render is logged once, and retried after a backoff or on an event."""
    folder = tmp_path / "later"
    pause_ms = 60_000 if by_event else 20
    limits = HookLimits(backoff_ms_max=pause_ms, backoff_first_ms=1)
    bench = Bench(tmp_path, limits, path=str(folder / "made"))
    noted: list[tuple[str, str | None]] = []

    def note(name: str, problem: str | None) -> None:
        noted.append((name, problem))

    with trio.fail_after(TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bench.runner.run, [bench.handler], note)
            await until(lambda: noted)
            bench.begin()
            folder.mkdir()
            if by_event:
                await bench.run()
            await until(lambda: noted[-1] == ("h", None))
            assert (folder / "made").read_text().startswith(HEADER)
            nursery.cancel_scope.cancel()
    assert noted[0] == (
        "h",
        f"{folder}/made cannot be written: there is no folder {folder}",
    )
    assert bench.port.log.messages("error") == ["file not updated"]


async def test_exceeding_a_limit_leaves_the_file_unchanged(tmp_path: Path) -> None:
    """Exceeding the key or byte limit fails the attempt, because a partial file would be wrong."""
    limits = HookLimits(rendered_keys_max=3, rendered_bytes_max=200)
    bench = Bench(tmp_path, limits, source="hosts/")
    bench.cluster.put("hosts/0", b"10.0.0.1")
    await bench.run()
    before = bench.text
    for number in range(4):
        bench.cluster.put(f"hosts/{number}", b"10.0.0.2")
    assert "more than 3 keys" in error_of(await bench.run())
    assert bench.text == before


async def test_a_reload_command_gets_the_cause(tmp_path: Path) -> None:
    """A command that writes one of the file's keys must not start a new chain."""
    script = f"printenv {causes.VARIABLE} > {tmp_path}/cause"
    bench = Bench(tmp_path, reload_command=["sh", "-c", script], timeout_ms=30_000)
    assert isinstance(await bench.run(), Succeeded)
    assert (tmp_path / "cause").read_text().endswith(", 1]\n")
