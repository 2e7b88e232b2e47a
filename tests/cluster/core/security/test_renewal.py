"""`cluster certs renew` and the file changes of `rotate-ca`, on both directory layouts."""

import os
import shutil
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from hashlib import sha256
from itertools import count
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from cluster.core.security import certs, rotation
from cluster.core.security.ca_directory import CaDirectory
from cluster.core.security.self_check import certificate_problems
from tests.harness.cli_node import run


@pytest.fixture(params=["init", "issue"])
def node(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Write a layout to `tmp_path`, and return the certificate of node a."""
    if request.param == "init":
        assert run("init", "--nodes", "a=192.0.2.1", str(tmp_path)).code == 0
        return tmp_path / "a" / "a.crt"
    run("certs", "init", str(tmp_path))
    run("certs", "issue", "a", "--host", "192.0.2.1", "--dir", str(tmp_path))
    run("certs", "issue", "admin", "--client", "--dir", str(tmp_path))
    shutil.rmtree(tmp_path / certs.ISSUED)  # a directory may have no copies
    return tmp_path / "a.crt"


def problems_of(node: Path) -> list[str]:
    """Return why peers would refuse the node's files."""
    files = node.with_name("ca.crt"), node, node.with_suffix(".key")
    return list(certificate_problems(*files, node="a", has_peers=True))


def test_renewal_changes_only_the_serial_and_the_expiry(node: Path, tmp_path: Path) -> None:
    """The file keeps its mode, and its key id is the usual hash of the public key."""
    node.chmod(0o640)
    before = certs.read_info(node)
    result = run("certs", "renew", "--dir", str(tmp_path), "--days", "900", "--json")
    assert sorted(row["name"] for row in result.json["renewed"]) == ["a", "admin"]
    after = certs.read_info(node)
    assert after.not_after > before.not_after
    assert replace(after, serial=before.serial, not_after=before.not_after) == before
    assert (problems_of(node), node.stat().st_mode & 0o777) == ([], 0o640)
    key = certs.load_certificates(node)[0].public_key()
    encoded = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    assert after.key_id == sha256(encoded).hexdigest()


def test_a_new_key_leaves_a_record_of_the_old_certificate(node: Path, tmp_path: Path) -> None:
    """The output says how to revoke it."""
    before = certs.read_info(node)
    result = run("certs", "renew", "a", "--new-key", "--host", "x.test", "--dir", str(tmp_path))
    record = result.err.partition("cluster certs revoke ")[2].splitlines()[0]
    assert certs.read_info(Path(record)) == before
    after = certs.read_info(node)
    assert (after.key_id != before.key_id, after.hosts) == (True, ("a", "x.test"))
    assert (problems_of(node), node.with_suffix(".key").stat().st_mode & 0o777) == ([], 0o600)


def test_refusals_change_nothing_and_never_suggest_a_second_ca(node: Path, tmp_path: Path) -> None:
    """A certificate of another CA is not signed, even if it has a known name."""
    other, at = tmp_path / "other", ("--dir", str(tmp_path))
    run("certs", "init", str(other))
    run("certs", "issue", "a", "--client", "--dir", str(other))
    before = {path: path.read_bytes() for path in tmp_path.rglob("*.*")}
    for arguments in (
        ("renew", "b", *at),
        ("renew", str(other / "a.crt"), *at),
        ("renew", str(node.with_name("ca.crt")), *at),
        ("renew", "--new-key", *at),
        ("renew", "admin", "--host", "x.test", *at),
        ("renew", "a", "--host", "a b", *at),
        ("renew", "a", "--dir", str(tmp_path / "new")),
        ("issue", "a", "--host", "x.test", "--dir", str(tmp_path / "new")),
        ("init", str(tmp_path)),
        ("rotate-ca", "switch", *at),
        ("rotate-ca", "finish", "--force", *at),
    ):
        result = run("certs", *arguments)
        assert (result.code, "certs init" in result.err) == (2, False), arguments
    assert before == {path: path.read_bytes() for path in tmp_path.rglob("*.*")}


def test_each_step_of_a_rotation_leaves_usable_files(node: Path, tmp_path: Path) -> None:
    """Steps can be repeated, and a certificate that missed the rotation is still renewable."""
    at, bundle = ("--dir", str(tmp_path)), node.with_name("ca.crt")
    before, (old,) = certs.read_info(node), certs.load_certificates(bundle)
    missed = Path(shutil.copy(node, tmp_path / "missed.pem"))
    for step, trusted in (("start", 2), ("start", 2), ("switch", 2), ("switch", 2), ("finish", 1)):
        assert run("certs", "rotate-ca", step, "--force", *at).code == 0
        assert (problems_of(node), len(certs.load_certificates(bundle))) == ([], trusted)
    (new,) = certs.load_certificates(bundle)
    assert new != old
    assert replace(certs.read_info(node), serial=before.serial) == before
    assert run("certs", "renew", str(missed), *at).code == 0
    assert certs.is_issued_by(certs.load_certificates(missed)[0], new)


def is_interrupted(action: Callable[[], object], renames: int) -> bool:
    """Run `action` as if it were killed after that many renames. Return False if it finished."""
    rename, done = os.replace, count()

    def rename_or_die(source: Path, target: Path) -> None:
        if next(done) == renames:
            raise SystemExit
        rename(source, target)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "replace", rename_or_die)
        try:
            action()
        except SystemExit:
            return True
    return False


@pytest.mark.slow
@pytest.mark.parametrize("step", ["start", "switch", "finish"])
def test_an_interrupted_step_stays_the_next_one(
    step: str, node: Path, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """Wherever it stops, the files work, and repeating it gives the usual result."""
    steps, now = ["start", "switch", "finish", "start"], datetime.now(UTC)
    for earlier in steps[: steps.index(step)]:
        run("certs", "rotate-ca", earlier, "--force", "--dir", str(tmp_path))
    for renames in count():
        copy = shutil.copytree(tmp_path, tmp_path_factory.mktemp("copy") / "prod")
        action = partial(getattr(rotation, step), CaDirectory(copy), *[now][: step != "finish"])
        if not is_interrupted(action, renames):
            break
        assert problems_of(copy / node.relative_to(tmp_path)) == []
        assert rotation.next_step(CaDirectory(copy)) == step, renames
        assert run("certs", "rotate-ca", step, "--force", "--dir", str(copy)).code == 0
        ca = CaDirectory(copy)
        assert rotation.next_step(ca) == steps[steps.index(step) + 1]
        (bundle,) = {(folder / certs.BUNDLE).read_text() for folder in ca.folders()}
        assert bundle.count("BEGIN") == (1 if step == "finish" else 2)
    assert renames > 0


def test_a_renewal_refuses_the_pair_of_an_interrupted_new_key(node: Path, tmp_path: Path) -> None:
    """It must not report success for files that no holder can load."""
    at = ("--dir", str(tmp_path))
    node.with_suffix(".key").write_bytes(certs.key_pem(certs.new_key()))
    refused = run("certs", "renew", *at)
    assert (refused.code, "cluster certs renew a --new-key" in refused.err) == (2, True)
    assert run("certs", "renew", "a", "--new-key", *at).code == 0
    assert problems_of(node) == []
