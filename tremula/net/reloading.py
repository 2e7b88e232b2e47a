"""Reload TLS files when they change, and keep the previous ones while the new ones are unusable.

Nodes, gateways and clients all use this.
"""

import logging
import ssl
from collections.abc import Callable, Sequence
from pathlib import Path
from time import monotonic
from typing import Any, Final

from tremula.file_watch import Stamps, read_stamps
from tremula.net.identity import CertificateError

RETRY_S: Final = 2.0
"""Unusable files are tried again even if unchanged: the cause may be a clock or a descriptor."""

log: Final = logging.getLogger("tremula.tls")


class Reloader[T]:
    """A value that is loaded from files. Threads may share it; at worst both load the files."""

    def __init__(self, files: Sequence[Path], load: Callable[[T | None], T]) -> None:
        """`load` gets the previous value, if any, and raises CertificateError or OSError."""
        self._files = files
        self._load = load
        self._stamps = self._read_stamps()
        self._can_reload = not _irregular(self._stamps)  # a pipe can be read only once
        self._retry_at = 0.0
        self.value = load(None)
        self.problem: str | None = None  # why the files on disk are not in use

    def is_due(self) -> bool:
        """Return whether `reload` has anything to do."""
        is_retry = self.problem is not None and monotonic() >= self._retry_at
        return self._can_reload and (is_retry or self._read_stamps() != self._stamps)

    def reload(self) -> bool:
        """Load the files. Return whether there is a new value or a new problem to report."""
        stamps, value, problem = self._read_stamps(), self.value, None
        try:
            if irregular := _irregular(stamps):
                raise CertificateError(Path(irregular[0]), "is missing or not a file")
            value = self._load(value)
        except (CertificateError, OSError) as error:
            problem = str(error)
        if stamps != self._read_stamps():
            return False  # they are being written, so the next call tries again
        is_news = problem is None or problem != self.problem
        self.value, self.problem, self._stamps = value, problem, stamps
        self._retry_at = monotonic() + RETRY_S
        return is_news

    def current(self) -> T:
        """Return the value after reloading it if necessary, and log the outcome of a reload."""
        if self.is_due() and self.reload():
            names = ", ".join(map(str, self._files))
            if self.problem is None:
                log.info("reloaded %s", names)
            else:
                log.error(
                    "cannot load %s, keeping the previous certificates: %s", names, self.problem
                )
        return self.value

    def _read_stamps(self) -> Stamps:
        return read_stamps(self._files, with_status=True)


class ReloadingContext(ssl.SSLContext):
    """A context that starts each connection with the newest context of its source.

    A program that changes a setting or loads more certificates detaches it from the source, because
    a reload would lose that change.
    """

    source: Callable[[], ssl.SSLContext] | None = None

    @classmethod
    def following(cls, source: Callable[[], ssl.SSLContext]) -> ReloadingContext:
        """Create a context that has no certificates of its own."""
        context = cls(source().protocol)
        context.source = source
        return context

    def current(self) -> ssl.SSLContext:
        """Return the context that a new connection would use."""
        return self if self.source is None else self.source()

    def wrap_bio(self, *args: Any, **options: Any) -> ssl.SSLObject:
        return ssl.SSLContext.wrap_bio(self.current(), *args, **options)

    def load_cert_chain(self, *args: Any, **options: Any) -> None:
        self.source = None
        super().load_cert_chain(*args, **options)

    def load_verify_locations(self, *args: Any, **options: Any) -> None:
        self.source = None
        super().load_verify_locations(*args, **options)

    def set_default_verify_paths(self) -> None:
        self.source = None
        super().set_default_verify_paths()

    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__("source", None)
        super().__setattr__(name, value)


def _irregular(stamps: Stamps) -> list[str]:
    return [path for path, stamp in stamps.items() if stamp is None or not stamp.is_regular]
