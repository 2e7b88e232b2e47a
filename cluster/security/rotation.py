"""Replace a cluster's CA in three steps, so that both sides of a connection always share a CA.

`start` makes the bundles trust a new CA as well, `switch` signs all certificates with it, and
`finish` removes the old CA. The steps change only files, and each can be repeated after a crash.
Nodes must have loaded the files of one step before the next, which `node_problem` checks.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from datetime import datetime
from pathlib import Path
from typing import Any

from cryptography import x509

from cluster.security import certs
from cluster.security.ca_directory import CaDirectory
from cluster.security.certs import BUNDLE, CA_KEY, NEXT_KEY, PREVIOUS_KEY, Authority
from cluster.security.identity import CertificateError

Bundle = list[x509.Certificate]


def next_step(ca: CaDirectory) -> str:
    """Return the step of `cluster certs rotate-ca` that comes next."""
    if (ca.path / NEXT_KEY).exists():
        return "switch"
    return "finish" if (ca.path / PREVIOUS_KEY).exists() else "start"


def start(ca: CaDirectory, now: datetime) -> list[Path]:
    """Create the next CA and add it to every bundle. Return the bundles."""
    _require_step(ca, "start", "switch")
    if not (ca.path / NEXT_KEY).exists():
        name = certs.describe(ca.signer.certificate).name
        created = certs.new_ca(name, now, is_successor=True)
        bundle = certs.pem([*certs.load_certificates(ca.path / BUNDLE), created.certificate])
        # The certificate comes first: without its key it is harmless, but a key alone is useless.
        certs.replace_files(
            {ca.path / BUNDLE: bundle, ca.path / NEXT_KEY: certs.key_pem(created.key)}
        )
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
    valid = [file for file in ca.current() if file.info.not_after > now]
    for file in valid:
        if not certs.is_issued_by(file.certificate, ca.signer.certificate):
            ca.renew(file, now=now, not_after=file.info.not_after)
    return [file.path for file in valid]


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
