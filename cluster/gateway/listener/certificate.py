"""The certificate of the gateway's HTTPS port, reloaded like those of a node.

Public CAs renew certificates every few weeks, and a restart would end all streams.
"""

import ssl
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from tremula.net.reloading import Reloader, ReloadingContext


class ReloadingCertificate:
    """A certificate and its key. Open connections keep the certificate that they started with."""

    def __init__(
        self,
        paths: Sequence[Path],
        node_files: Reloader[Any] | None,
        load: Callable[[], ssl.SSLContext] | None = None,
    ) -> None:
        """If the files are a node's, `node_files` decides whether a new version is acceptable.

        `load` replaces uvicorn's way to read the files.
        """
        self._paths = paths
        self._load = load
        self._node_files = node_files
        self._files: Reloader[ssl.SSLContext] | None = None

    def context(self, _: object, make: Callable[[], ssl.SSLContext]) -> ssl.SSLContext:
        """See `ssl_context_factory` of uvicorn; `make` reads the files."""

        def load(_: object) -> ssl.SSLContext:
            if self._node_files is not None:
                self._node_files.current()
                if self._node_files.problem is not None:
                    raise ssl.SSLError(0, self._node_files.problem)
            return (self._load or make)()

        self._files = Reloader(self._paths, load)
        return ReloadingContext.following(self._files.current)

    def reload_if_changed(self) -> None:
        """Reload now, so that unusable files are logged even if no client connects."""
        if self._files is not None:
            self._files.current()
