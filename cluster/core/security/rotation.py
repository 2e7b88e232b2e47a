"""Replace a cluster's CA in three steps, so that both sides of a connection always share a CA.

`start` makes the bundles trust a new CA as well, `switch` signs all certificates with it, and
`finish` removes the old CA. The steps change only files, and each can be repeated after a crash.
Nodes must have loaded the files of one step before the next, which `node_problem` checks.
"""

import os
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from cryptography import x509

from cluster.core.security import certs
from cluster.core.security.ca_directory import CaDirectory, CertificateFile
from cluster.core.security.certs import BUNDLE, CA_KEY, NEXT_KEY, PREVIOUS_KEY, Authority
from tremula.net.identity import CertificateError

Bundle = list[x509.Certificate]


def next_step(ca: CaDirectory) -> str:
    """Return the step of `cluster certs rotate-ca` that comes next, or that was interrupted."""
    if (new := ca.authority(NEXT_KEY)) is not None:
        bundles = (certs.load_certificates(folder / BUNDLE) for folder in ca.folders())
        return "switch" if all(new.certificate in bundle for bundle in bundles) else "start"
    if not (ca.path / PREVIOUS_KEY).exists():
        return "start"
    return "switch" if _unswitched(ca, datetime.now(UTC)) else "finish"


def needs_ready_nodes(ca: CaDirectory, step: str) -> bool:
    """Return whether the step is about to begin, and relies on the files of the previous one."""
    has_switched = step == "switch" and not (ca.path / NEXT_KEY).exists()
    return step != "start" and step == next_step(ca) and not has_switched


def start(ca: CaDirectory, now: datetime) -> list[Path]:
    """Create the next CA and add it to every bundle. Return the bundles."""
    if not (ca.path / NEXT_KEY).exists():
        _require_step(ca, "start")
        name = certs.describe(ca.signer.certificate).name
        created = certs.new_ca(name, now, is_successor=True)
        certs.record(ca.path, created.certificate)  # no bundle has it until its key is stored
        certs.replace_files({ca.path / NEXT_KEY: certs.key_pem(created.key)})
    new = certs.load_ca(ca.path, NEXT_KEY).certificate
    return _edit_bundles(ca, lambda bundle: [*dict.fromkeys([*bundle, new])])


def switch(ca: CaDirectory, now: datetime) -> list[Path]:
    """Make the next CA the signer, and sign the unexpired certificates again. Return their files.

    They keep their keys and their expiry.
    """
    _require_step(ca, "switch", "finish")
    if (ca.path / NEXT_KEY).exists():
        certs.replace_files({ca.path / PREVIOUS_KEY: certs.key_pem(ca.signer.key)})
        os.replace(ca.path / NEXT_KEY, ca.path / CA_KEY)
        ca.signer = certs.load_ca(ca.path)
    for file in _unswitched(ca, now):
        ca.renew(file, now=now, not_after=file.info.not_after)
    return [file.path for file in ca.current() if file.info.not_after > now]


def _unswitched(ca: CaDirectory, now: datetime) -> list[CertificateFile]:
    valid = (file for file in ca.current() if file.info.not_after > now)
    return [f for f in valid if not certs.is_issued_by(f.certificate, ca.signer.certificate)]


def finish(ca: CaDirectory) -> list[Path]:
    """Remove the previous CA from every bundle, and delete its key. Return the bundles."""
    _require_step(ca, "finish")
    old = certs.load_ca(ca.path, PREVIOUS_KEY).certificate
    for file in ca.current():  # an expired one stays renewable
        certs.record(ca.path, file.certificate)
    certs.record(ca.path, old)
    changed = _edit_bundles(ca, lambda bundle: [each for each in bundle if each != old])
    (ca.path / PREVIOUS_KEY).unlink()
    return changed


def node_problem(ca: CaDirectory, status: Mapping[str, Any]) -> str | None:
    """Return how a node's `certificate.status` differs from the files, or None if it does not."""
    if status["certificate"] is None:
        return "it has no certificate"
    trusted = {each["key_id"] for each in status["authorities"]}
    wanted = {certs.describe(each).key_id for each in certs.load_certificates(ca.path / BUNDLE)}
    retired = {each.info.key_id for each in ca.history()} - wanted
    if (previous := ca.authority(PREVIOUS_KEY)) and not (ca.path / NEXT_KEY).exists():
        # An interrupted `finish` has removed it from some bundles only.
        wanted, retired = wanted - {_key_id(previous)}, retired - {_key_id(previous)}
    if wanted - trusted or trusted & retired:
        return f"it has not loaded the new {BUNDLE}"
    files = [each for each in ca.current() if each.info.name == status["node"]]
    if files and status["certificate"]["serial"] not in (each.info.serial for each in files):
        return f"it has not loaded {files[0].path}"
    if status["issuer"] != _key_id(ca.signer):
        return "its certificate is not from the current CA: renew it"
    return None


def clients_left_behind(ca: CaDirectory, status: Mapping[str, Any]) -> set[str]:
    """Return the names of a node's clients that have no certificate from the new CA."""
    if (previous := ca.authority(PREVIOUS_KEY)) is None:
        return set()
    old = [each for each in status["clients"] if each["issuer"] == _key_id(previous)]
    return {each["name"] for each in old} - _renewed_names(ca)


def holders_left_behind(ca: CaDirectory, now: datetime) -> set[str]:
    """Return the names that have an unexpired certificate, but none from the new CA."""
    valid = (each.info for each in ca.history() if each.info.not_after > now)
    return {each.name for each in valid if each.kind} - _renewed_names(ca)


def _renewed_names(ca: CaDirectory) -> set[str]:
    signer = ca.signer.certificate
    return {each.info.name for each in ca.history() if certs.is_issued_by(each.certificate, signer)}


def _key_id(authority: Authority) -> str:
    return certs.describe(authority.certificate).key_id


def _require_step(ca: CaDirectory, *allowed: str) -> None:
    if (step := next_step(ca)) not in allowed:
        raise CertificateError(ca.path, f"the next step is `cluster certs rotate-ca {step}`")


def _edit_bundles(ca: CaDirectory, edit: Callable[[Bundle], Bundle]) -> list[Path]:
    paths = [folder / BUNDLE for folder in ca.folders()]
    certs.replace_files({path: certs.pem(edit(certs.load_certificates(path))) for path in paths})
    return paths
