"""The import paths that earlier releases documented lead to the same objects as today's."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("statement", "check"),
    [
        ("from cluster.client import Client", "Client is tremula.TrioClient"),
        ("from cluster import client", "client.open_client is tremula.open_trio_client"),
        ("import cluster.client.blocking", "cluster.client.blocking.BlockingJob is tremula.Job"),
        ("from cluster.client.jobs.handle import Job", "Job is tremula.TrioJob"),
        ("from cluster.client.client import Entry, Page", "Entry is tremula.Entry"),
        ("from cluster.client.effects import put", "put('k', 'v') == tremula.put('k', 'v')"),
        ("from cluster.errors import Rejected", "Rejected is tremula.Rejected"),
        ("from hooks.effects import put", "put is tremula.put"),
        ("from hooks.registry import GiveUp, HookContext, hook", "hook is tremula.hook"),
    ],
)
def test_an_old_path_works_as_the_first_import(statement: str, check: str) -> None:
    """A second copy of a class would defeat `except` and `isinstance`."""
    program = f"{statement}\nimport tremula\nassert {check}"
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True)


def test_the_client_modules_of_0_5_keep_their_paths() -> None:
    """Programs import result types from them, and caches hold pickles that name them."""
    program = """
import pickle, tremula.client
assert tremula.client.tuples.pack is tremula.pack
assert pickle.loads(b"ctremula.client.results\\nEntry\\n.") is tremula.Entry
import tremula.client.locks.facade as facade, tremula.client.locks.held_lock as held_lock
assert (facade.BlockingHeldLock, held_lock.HeldLock) == (tremula.HeldLock, tremula.TrioHeldLock)
"""
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True)
