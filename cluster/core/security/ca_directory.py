"""The files of a CA and of its certificate holders, and their renewal in place.

`cluster certs issue` keeps all files in the CA's directory. `cluster init` writes `DIR/ca`, and
next to it one directory for each holder, with its own copy of the CA bundle.
"""

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from cluster.core.security import certs
from cluster.core.security.certs import (
    BUNDLE,
    CA_KEY,
    ISSUED,
    PREVIOUS_KEY,
    Authority,
    CertificateInfo,
)
from tremula.net.identity import CertificateError, HolderKind

_PEM: Final = re.compile(b"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL)
_HOLDER_FILES: Final = ("node.toml", "env")  # `cluster init` gives each holder one of these


class CertificateFile(NamedTuple):
    """A file, and the first certificate in it."""

    path: Path
    certificate: x509.Certificate
    info: CertificateInfo

    def has_wrong_key(self) -> bool:
        """Return whether the key file next to it is readable, and holds another key."""
        try:
            key = load_pem_private_key(self.path.with_suffix(".key").read_bytes(), password=None)
        except OSError, ValueError, TypeError, UnsupportedAlgorithm:
            return False
        return key.public_key() != self.certificate.public_key()

    @classmethod
    def read(cls, path: Path) -> CertificateFile:
        """Read a file. Raises CertificateError."""
        return cls(path, certs.load_certificates(path)[0], certs.read_info(path))


def find_ca(directory: Path) -> Path:
    """Return the CA's directory, given that one or the directory of `cluster init`."""
    is_parent = not (directory / CA_KEY).exists() and (directory / "ca" / CA_KEY).exists()
    return directory / "ca" if is_parent else directory


class CaDirectory:
    """The directory of a CA. Methods raise CertificateError."""

    def __init__(self, directory: Path) -> None:
        self.path = find_ca(directory)
        self.signer = certs.load_ca(self.path)

    def authority(self, key_file: str) -> Authority | None:
        """Return the next or the previous CA, if a rotation is at the step that has it."""
        return certs.load_ca(self.path, key_file) if (self.path / key_file).exists() else None

    def folders(self) -> list[Path]:
        """Return the directories that have a CA bundle: those of the holders, then the CA's own."""
        if self.path.resolve().name != "ca":
            return [self.path]
        parent = self.path.parent if self.path.name == "ca" else self.path.resolve().parent
        ours = set(certs.load_certificates(self.path / BUNDLE))
        holders = [
            bundle.parent
            for bundle in sorted(parent.glob(f"*/{BUNDLE}"))
            if bundle.parent.name != "ca"
            and any(bundle.with_name(name).exists() for name in _HOLDER_FILES)
            and ours.intersection(certs.load_certificates(bundle))
        ]
        return [*holders, self.path]

    def current(self) -> list[CertificateFile]:
        """Return the certificates of this CA in `folders`. Other files are ignored."""
        paths = (path for folder in self.folders() for path in sorted(folder.glob("*.crt")))
        return [each for each in _readable(paths) if self._has_issued(each)]

    def history(self) -> list[CertificateFile]:
        """Return every known certificate, including replaced ones and those of earlier CAs."""
        return [*self.current(), *_readable(sorted((self.path / ISSUED).glob("*.crt")))]

    def select(self, holders: Sequence[str]) -> list[CertificateFile]:
        """Return the certificates with these names or paths, or all if none is given."""
        current = self.current()
        found: dict[Path, CertificateFile] = {}
        for holder in holders:
            named = [each for each in current if each.info.name == holder]
            if not named and Path(holder).is_file():
                named = [CertificateFile.read(Path(holder))]
            if not named:
                detail = f"has no certificate named {holder!r}; give the path of its file"
                raise CertificateError(self.path, detail)
            if not self._has_issued(named[0]):
                detail = f"is not a node or client certificate from the CA in {self.path}"
                raise CertificateError(named[0].path, detail)
            found |= {each.path.resolve(): each for each in named}
        return [*found.values()] if holders else current

    def renew(
        self,
        file: CertificateFile,
        *,
        now: datetime,
        not_after: datetime,
        hosts: Sequence[str] = (),
        new_key: bool = False,
    ) -> CertificateFile:
        """Replace a certificate with one of the same name and kind, by default for the same key.

        That changes one file, so a crash or a reader never sees a mismatched pair.
        """
        info, key = file.info, certs.new_key() if new_key else None
        public_key = key.public_key() if key else file.certificate.public_key()
        renewed = certs.sign(
            self.signer, file.path, public_key, name=info.name, kind=HolderKind(info.kind),
            hosts=hosts or info.hosts, now=now, not_after=not_after,
        )  # fmt: skip
        certs.record(self.path, file.certificate)  # the directory may lack its record
        certs.record(self.path, renewed)
        contents = {file.path.with_suffix(".key"): certs.key_pem(key)} if key else {}
        # The file may also hold the key or a chain.
        text = _PEM.sub(certs.pem([renewed]).strip(), file.path.read_bytes(), count=1)
        certs.replace_files({**contents, file.path: text})
        return CertificateFile.read(file.path)

    def _has_issued(self, file: CertificateFile) -> bool:
        """Return whether this is a holder's certificate from this CA or one of its predecessors."""
        if file.info.kind not in tuple(HolderKind):
            return False
        record = certs.record_path(self.path, file.certificate)
        if record.exists() and certs.load_certificates(record) == [file.certificate]:
            return True
        authorities = filter(None, (self.signer, self.authority(PREVIOUS_KEY)))
        return any(certs.is_issued_by(file.certificate, each.certificate) for each in authorities)


def _readable(paths: Iterable[Path]) -> list[CertificateFile]:
    found = []
    for path in paths:
        with suppress(CertificateError):
            found.append(CertificateFile.read(path))
    return found
