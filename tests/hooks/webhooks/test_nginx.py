"""Webhooks against a real nginx, whose upstream is slow, down or rate-limited.

Requires nginx on the PATH, or named by TREMULA_NGINX.
"""

import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness.ports import is_listening
from tests.harness.waiting import until
from tests.hooks.webhooks.sending import running, sent, webhook
from tremula.runtime.calls.outcomes import Failed, Succeeded

NGINX = os.environ.get("TREMULA_NGINX") or shutil.which("nginx")
CONFIGURATION = """
daemon off;
user root root;
pid {folder}/pid;
error_log stderr crit;
events {{}}
http {{
    access_log off;
    client_body_temp_path {folder}/body;
    proxy_temp_path {folder}/proxy;
    fastcgi_temp_path {folder}/fastcgi;
    uwsgi_temp_path {folder}/uwsgi;
    scgi_temp_path {folder}/scgi;
    limit_req_zone $server_addr zone=one:1m rate=1r/m;
    limit_req_status 429;
    server {{
        listen 127.0.0.1:{port};
        location /taken {{ return 204; }}
        location /moved {{ return 308 /taken; }}
        location /large {{ client_max_body_size 10; proxy_pass http://127.0.0.1:{silent}; }}
        location /gone {{ proxy_pass http://127.0.0.1:1; }}
        location /slow {{ proxy_pass http://127.0.0.1:{silent}; proxy_read_timeout 1s; }}
        location /busy {{ limit_req zone=one; try_files /none =404; }}
    }}
}}
"""


@contextmanager
def serving(folder: Path) -> Iterator[str]:
    """Run nginx in front of an upstream that never responds, and yield its URL."""
    assert NGINX is not None
    with socket.create_server(("127.0.0.1", 0)) as silent:
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        ports = {"port": port, "silent": silent.getsockname()[1]}
        file = folder / "nginx.conf"
        file.write_text(CONFIGURATION.format(folder=folder, **ports))
        process = subprocess.Popen([NGINX, "-p", str(folder), "-c", str(file), "-e", "stderr"])
        try:
            yield f"http://127.0.0.1:{port}"
        finally:
            process.terminate()
            process.wait(10)


@pytest.mark.slow
@pytest.mark.skipif(NGINX is None, reason="there is no nginx")
async def test_nginx_error_responses_are_classified(tmp_path: Path) -> None:
    """No nginx error is final, and those that indicate overload pause all deliveries."""
    with serving(tmp_path) as url:
        await until(lambda: is_listening(int(url[-5:])))
        async with running() as host:
            assert isinstance(await sent(host, webhook(f"{url}/taken")), Succeeded)
            assert isinstance(await sent(host, webhook(f"{url}/busy")), Failed)
            for path, status, holds in (
                ("moved", 308, False), ("large", 413, False), ("gone", 502, True),
                ("slow", 504, True), ("busy", 429, True),
            ):  # fmt: skip
                outcome = await sent(host, webhook(f"{url}/{path}"))
                assert isinstance(outcome, Failed), path
                assert f"answered {status}" in outcome.error
                assert not outcome.final
                assert (outcome.hold_handler_ms is not None) is holds, path
