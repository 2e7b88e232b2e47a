"""Finding processes on a system without /proc."""

import subprocess
import sys

from tests.harness.paths import ROOT

PROGRAM = """
import os, subprocess
from tremula.runtime.processes import process_tree
process_tree._HAS_PROC = False
tree = process_tree.ProcessTree(lambda process: process.parent == os.getpid())
with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
    print([each.pid for each in tree.members()] == [child.pid])
"""


def test_ps_does_not_count_as_a_child() -> None:
    """A keeper would wait for it, and then report that a process has survived SIGKILL."""
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=ROOT) == b"True\n"
