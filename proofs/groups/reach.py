"""Connect the proof's programs to the cluster, using the settings that they are started with."""

import ssl
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

from tremula.client import TrioClient, open_trio_client
from tremula.net.tls import client_context


def client_from_settings(settings: dict[str, Any]) -> AbstractAsyncContextManager[TrioClient]:
    """Open a client. `settings` has each node's [host, port] and the optional TLS files."""
    endpoints = [(host, port) for host, port in settings["endpoints"]]
    tls: ssl.SSLContext | None = None
    if settings["tls"] is not None:
        ca, certificate, key = (Path(name) for name in settings["tls"])
        tls = client_context(ca, certificate, key)
    return open_trio_client(endpoints, tls=tls)
