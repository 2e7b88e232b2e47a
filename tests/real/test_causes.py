"""Every client of a hook or of its child processes continues the hook's chain."""

import sys
from pathlib import Path

import pytest

import tremula
from tests.waiting import until_sync
from tremula.limits.events import EFFECT_HOPS_MAX
from tremula.runtime.tasks import causes
from tremula.testing import LocalCluster

SHELL = """
[[hooks.handlers]]
name = "again"
pattern = "hooks.kv.write_committed"
filter = 'event.key == "loop"'
type = "shell"
start = "earliest"
retry_count = 0
timeout = "30s"
env = ["TREMULA_ENDPOINTS"]
command = ["{cluster}", "kv", "put", "loop", "again"]
"""


@pytest.mark.slow
def test_own_clients_pass_the_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    """So a command that rewrites its own key stops at the hop limit."""
    config = SHELL.format(cluster=Path(sys.executable).with_name("cluster"))
    with LocalCluster(hooks=["tests.real.own_client_hooks"], config=config) as cluster:
        client = cluster.client
        go = client.publish("go", cluster.endpoint.encode())
        first = client.with_meta(hops=EFFECT_HOPS_MAX - 1).put("loop", b"")
        keys = ["blocking", "subprocess", "system", "asyncio", "child"]
        until_sync(lambda: all(map(client.get, keys)), "the hooks have written", timeout_s=120)
        until_sync(lambda: client.group("hook.again").dead_letters(), timeout_s=120)

        monkeypatch.setenv(causes.VARIABLE, causes.Cause("another", 1, 1, 3).to_variable())
        with tremula.open_client() as foreign:
            foreign.put("foreign", b"")

        events, _, _ = client.read_events(go, pattern="hooks.kv.>")
        caused = {event.key: (event.causation_id, event.hops) for event in events}
        assert caused == {
            **dict.fromkeys(keys, (go, 1)), "loop": (first, EFFECT_HOPS_MAX), "foreign": (None, 3),
        }  # fmt: skip
        (letter,) = client.group("hook.again").dead_letters()
        assert 'loop of handlers on key "loop"' in letter["error"]
