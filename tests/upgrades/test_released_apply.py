"""An earlier release and this one store the same rows for the entries that both understand.

Equal digests do not show that: they leave out messages, on whose size later decisions can depend.
"""

import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import msgpack
import pytest

from cluster.core.machine import state
from cluster.core.machine.machine import Machine
from cluster.core.machine.operations import VERSION
from cluster.core.storage.contents import hash_slice
from tests.fuzz.examples import EXAMPLES, Id
from tests.fuzz.values import damage, encode
from tests.harness.entries import Driver
from tests.harness.previous_release import COMMITS, previous_release
from tests.upgrades.invalid_effects import EFFECTS
from tremula.limits.keys import SESSION_BYTES_MAX
from tremula.requests import REQUESTS
from tremula.values.rejection import Rejection

APPLY = """
import sys, msgpack
from {package} import machine, state
released = machine.Machine(state.open_state(sys.argv[1]))
for entry in msgpack.unpackb(sys.stdin.buffer.read()):
    released.apply(*entry)
released.commit()
"""
DAMAGED_CALLS = 40  # of each operation


def apply_with_release(driver: Driver, folder: Path, version: int) -> None:
    """Apply the driver's entries to `folder`/state.db, with the release of an entry version."""
    environment = previous_release(folder / "release", version)
    package = "cluster.core.machine" if version >= 11 else "cluster.machine"
    command = [sys.executable, "-c", APPLY.format(package=package), str(folder / "state.db")]
    subprocess.run(command, input=msgpack.packb(driver.entries), env=environment, check=True)


def assert_same_rows(driver: Driver, folder: Path) -> None:
    """Apply the driver's entries with the release of their version, and compare every table."""
    apply_with_release(driver, folder, max(10, driver.version))
    with closing(state.connect(folder / "state.db")) as released:
        tables = released.execute("SELECT name FROM sqlite_schema WHERE type = 'table'").fetchall()
        for (table,) in tables:
            if table == "session_messages":  # kept apart so that releases may reword them
                continue
            query = f"SELECT * FROM {table}"
            assert [*driver.connection.execute(query)] == [*released.execute(query)], table
    # Nodes compare all tables, also those that the release did not have.
    with closing(state.open_state(folder / "state.db")) as upgraded:
        assert hash_slice(upgraded, []) == hash_slice(driver.connection, [])


def send(driver: Driver, calls: Iterable[Any]) -> int:
    """Apply requests as one entry each, in a new session, and return its id."""
    client = driver.do("session.open")
    for seq, (name, args) in enumerate(calls, 1):
        driver.entry(encode([client, seq, name, args, None, None]))
    return int(client)


def without_placeholders(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: without_placeholders(each) for key, each in value.items()}
    if isinstance(value, list):
        return [without_placeholders(each) for each in value]
    return 1 if isinstance(value, Id) else value


def damaged_calls(name: str) -> Iterator[tuple[str, Any]]:
    random, valid = Random(name), without_placeholders(EXAMPLES.get(name, []))
    yield name, valid
    for _ in range(DAMAGED_CALLS):
        args, description = damage(valid, random, 0)
        if " bytes)" not in description:  # deep nesting, which a node refuses before the log
            yield name, args


@pytest.mark.slow
@pytest.mark.parametrize("version", [9, 10])
def test_a_full_session_is_trimmed_at_the_same_entry(version: int, tmp_path: Path) -> None:
    """Large results fill the session to its limit in bytes, so each byte of a message counts."""
    driver = Driver(version=version)
    driver.do("put", "large", bytes(SESSION_BYTES_MAX // 50))
    read = ["txn", [[], [["get", "large"]]]]
    client = send(driver, [call for rejected in EFFECTS for call in (read, rejected)])
    assert driver.do("txn", *read[1], client=client, seq=1).code == "request_too_old"
    assert_same_rows(driver, tmp_path)


@pytest.mark.slow
def test_the_messages_of_0_2_do_not_count_as_damage(tmp_path: Path) -> None:
    """The hashes agree before and after the format changes, and a retry gets its first response."""
    driver = Driver(version=9)
    client = send(driver, [("put", ["k", b""]), ("put", []), ("access.ticket", [])])
    driver.entry(*(encode([client, seq, "put", [], None, None]) for seq in (7, 5)))
    apply_with_release(driver, tmp_path, 9)
    with closing(state.open_state(tmp_path / "state.db")) as connection:
        assert hash_slice(connection, []) == hash_slice(driver.connection, [])
        driver.version = VERSION
        rejections = [driver.do("put", client=client, seq=seq) for seq in (2, 5)]
        upgraded = Machine(connection)
        *_, second, fifth = (upgraded.apply(*entry).results for entry in driver.entries)
        upgraded.commit()
        driver.machine.commit()
        assert hash_slice(connection, []) == hash_slice(driver.connection, [])
    assert rejections == 2 * [Rejection("malformed", "put: expected 2 to 4 arguments")]
    assert second == fifth == [Rejection("malformed", "put: from 2 to 4 arguments are needed")]


@pytest.mark.slow
@pytest.mark.parametrize("version", COMMITS)
def test_every_operation_stores_what_its_release_does(version: int, tmp_path: Path) -> None:
    """Up to version 10, that includes the message of each rejection."""
    driver = Driver(version=version)
    names = [name for name, row in REQUESTS.items() if row.is_operation]
    for name in sorted(names, key=lambda name: name.endswith((".remove", ".delete", ".close"))):
        send(driver, damaged_calls(name))
    send(driver, EFFECTS)
    # An initial member of this release sends keys and preconditions even to an older leader.
    stale_fingerprint = 1
    for seq in (1, [1, [b"digest", b"caller", b"request", 1, 1]]):
        for meta in (None, stale_fingerprint, [None, None, 0, None, stale_fingerprint, []]):
            driver.entry(encode([0, seq, "put", ["k", b""], "anonymous", meta]))
    assert_same_rows(driver, tmp_path)
