"""Reloading TLS files: what counts as a change, and which files are refused."""

import shutil
import ssl
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from cluster.core.security import certs
from cluster.core.security.ca_directory import CaDirectory
from cluster.core.security.node_files import NodeFiles, watch_node_files
from tremula.net.identity import HolderKind
from tremula.net.reloading import Reloader, ReloadingContext
from tremula.net.tls import client_context

NOW = datetime.now(UTC)
NAMES = ("ca.crt", "a.crt", "a.key")


def make_files(folder: Path) -> Path:
    """Create a CA and the nodes a and b."""
    certs.create_ca(folder, "test", NOW)
    for name in "ab":
        certs.issue(folder, name, kind=HolderKind.NODE, hosts=(), days=9, now=NOW)
    return folder


def watch(folder: Path) -> Reloader[NodeFiles]:
    """Load the files of node a."""
    return watch_node_files("a", *(folder / name for name in NAMES))


def cut(path: Path, extra: bytes = b"") -> None:
    """Leave a file half written."""
    path.write_bytes((path.read_bytes() + extra)[:-100])


def copy(source: Path, target: Path, old: str, new: str) -> None:
    """Copy a certificate and its key."""
    for suffix in (".crt", ".key"):
        shutil.copy(source / f"{old}{suffix}", target / f"{new}{suffix}")


def expire(folder: Path) -> None:
    """Replace a's certificate with an expired one."""
    ca, day = CaDirectory(folder), timedelta(days=1)
    ca.renew(ca.select(["a"])[0], now=NOW - 2 * day, not_after=NOW - day)


DAMAGES: dict[str, Callable[[Path, Path], object]] = {
    "half a certificate": lambda own, other: cut(own / "a.crt"),
    "half a key": lambda own, other: cut(own / "a.key"),
    "half a second CA": lambda own, other: cut(own / "ca.crt", (other / "ca.crt").read_bytes()),
    "empty bundle": lambda own, other: (own / "ca.crt").write_bytes(b""),
    "missing key": lambda own, other: (own / "a.key").unlink(),
    "another key": lambda own, other: shutil.copy(own / "b.key", own / "a.key"),
    "another node": lambda own, other: copy(own, own, "b", "a"),
    "another CA's certificate": lambda own, other: copy(other, own, "a", "a"),
    "another CA's bundle": lambda own, other: shutil.copy(other / "ca.crt", own),
    "expired": lambda own, other: expire(own),
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_unusable_files_are_reported_once_and_not_used(tmp_path: Path, damage: str) -> None:
    """The previous files stay in use until the new ones are repaired."""
    own, other = make_files(tmp_path / "own"), make_files(tmp_path / "other")
    files = watch(own)
    before = files.value
    DAMAGES[damage](own, other)
    assert (files.is_due(), files.reload(), files.reload()) == (True, True, False)
    assert files.value is before
    assert str(own) in (files.problem or "")
    for name in NAMES:
        shutil.copy(other / name, own)
    assert (files.current().certificate, files.problem) == (certs.read_info(other / "a.crt"), None)
    assert not files.is_due()


def test_a_swap_of_a_linked_directory_is_noticed(tmp_path: Path) -> None:
    """This is how Kubernetes updates a mounted secret."""
    (tmp_path / "..data").symlink_to(make_files(tmp_path / "..1"))
    for name in NAMES:
        (tmp_path / name).symlink_to(f"..data/{name}")
    files = watch(tmp_path)
    (tmp_path / "..new").symlink_to(make_files(tmp_path / "..2"))
    (tmp_path / "..new").replace(tmp_path / "..data")
    assert files.current().issuer == certs.read_info(tmp_path / "..2" / "ca.crt")


def test_a_client_context_follows_its_files_until_it_is_modified(tmp_path: Path) -> None:
    """A reload would lose what the program has set."""
    own, other = make_files(tmp_path / "own"), make_files(tmp_path / "other")
    plain, extended, relaxed = contexts = [client_context(own / "ca.crt") for _ in range(3)]
    extended.load_cert_chain(own / "a.crt", own / "a.key")
    relaxed.verify_flags = ssl.VERIFY_DEFAULT
    shutil.copy(other / "ca.crt", own)
    buffers = ssl.MemoryBIO(), ssl.MemoryBIO()
    used = [each.wrap_bio(*buffers, server_hostname="node").context for each in contexts]
    assert isinstance(plain, ReloadingContext)
    assert used == [plain.current(), extended, relaxed]
    assert used[0].get_ca_certs(binary_form=True) != plain.get_ca_certs(binary_form=True)
