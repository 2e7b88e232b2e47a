"""A value that was read before its erasure does not return to the files of a node."""

import os
import sys

import pytest

from tests.cluster.features.erasure import slow_reader_hooks
from tests.harness.waiting import until_sync
from tremula.testing import LocalCluster

SECRET = b"short-s3cr3t"


@pytest.mark.slow
@pytest.mark.parametrize("in_worker", [False, True])
def test_read_sets_and_comparisons_do_not_bring_it_back(in_worker: bool) -> None:
    """The transactions still conflict, and run again."""
    module = slow_reader_hooks.__name__
    config = "[hooks]\nstrict = false"  # the functions wait for a key that their client reads
    with LocalCluster(hooks=[] if in_worker else [module], config=config) as cluster:
        if in_worker:
            worker = [sys.executable, "-m", "tremula.worker", module]
            cluster._spawn("the worker", worker, dict(os.environ))
        client = cluster.client
        client.put("secret", SECRET)
        swap = [[["secret", "value", "=", SECRET]], [["put", "swapped", b""]], []]
        assert client.request("txn", swap)[0]
        client.publish("go", b"")
        client.submit(slow_reader_hooks.in_job)
        until_sync(lambda: client.get("read/hook") and client.get("read/job"), timeout_s=120)
        client.delete("secret")
        assert client.erasures.wait(client.erasures.start(key="secret"))["state"] == "done"

        client.put("erased", b"")
        assert not client.request("txn", swap)[0]
        assert not client.breaking_glass("a test").request("txn", swap)[0]
        until_sync(lambda: client.get("done/hook") and client.get("done/job"), timeout_s=120)
        entries = [client.get("done/hook"), client.get("done/job")]
        assert [each and each.value for each in entries] == [b"gone", b"gone"]
        files = list(cluster._folder.rglob("*.db*"))
        assert any(each.name == "raft.db" for each in files)
        assert [each.name for each in files if SECRET in each.read_bytes()] == []
