"""Which jobs of a node need a shared process, because they keep state in their module."""

import importlib.util
import sys
from pathlib import Path

import pytest

from tremula.runtime.compat.references import References
from tremula.runtime.compat.shared_state import Sharing, find_sharing

HEADER = """
import itertools, logging, sys, threading, types
this = sys.modules[__name__]
class Counter:
    total = 0
    def __init__(self): self.count, self.seen = 0, [0]
    def read(self): return self.count
    def add(self): self.count += 1
    def note(self): self.seen.append(1)
    @classmethod
    def add_total(cls): cls.total += 1
def make_counter():
    count = 0
    def add():
        nonlocal count
        count += 1
    return add
"""


@pytest.fixture
def sharing(source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Sharing:
    """Functions are jobs or hooks by the start of their names."""
    (tmp_path / "stateful.py").write_text(HEADER + source)
    spec = importlib.util.spec_from_file_location("stateful", tmp_path / "stateful.py")
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "stateful", module)
    spec.loader.exec_module(module)
    found = vars(module).items()
    jobs = {name: References(each) for name, each in found if name.startswith("job")}
    return find_sharing(jobs, [References(each) for name, each in found if name.startswith("hook")])


@pytest.mark.parametrize(
    "source",
    [
        "n = 0\ndef job():\n global n\n n += 1",
        "seen = []\ndef job():\n alias = seen\n alias.append(1)",
        "counts = {'a': 0}\ndef job(key): counts[key] += 1",
        "counts = {'a': [0]}\ndef job(key): counts.get(key).append(1)",
        "stock = [1, 2]\ndef job(): return [stock.pop() for _ in 'a']",
        "ids = itertools.count()\ndef job(): return next(ids)",
        "lock = threading.Lock()\ndef job(): lock.acquire()",
        "state = types.SimpleNamespace(n=0)\ndef job(): state.n += 1",
        "state = Counter()\ndef job(): state.count = 1",
        "state = Counter()\ndef job(): state.add()",
        "state = Counter()\ndef job(): state.note()",
        "state = Counter()\ndef job(): state.seen[0] += 1",
        "def job(): Counter.total += 1",
        "def job(): Counter.add_total()",
        "n = 0\ndef job(): this.n += 1",
        "job = make_counter()",
    ],
)
def test_a_job_with_state_shares_a_process(sharing: Sharing) -> None:
    """Its attempts would otherwise each change another copy."""
    assert sharing == (["job"], {})


@pytest.mark.parametrize(
    "source",
    [
        "UNITS = {'kg': 1000}\ndef job(out): out[UNITS['kg']] = UNITS.get('g')",
        "NAMES = ['a']\ndef job(out): out.extend(NAMES)",
        "log = logging.getLogger()\ndef job(): log.info('x')",
        "settings = Counter()\ndef job(): return settings.read()",
        "def job(): Counter().count = 1",
        "def job(): Counter().add()",
        "seen = []\ndef hook(): seen.append(1)\ndef job(): pass",
    ],
)
def test_constants_and_local_objects_are_no_state(sharing: Sharing) -> None:
    """Such a job keeps a process to itself."""
    assert sharing == ([], {})


CHAIN = """
rate, totals, own = 0, {"a": 0}, []
def hook(): this.rate = 2
def job_charges(): totals["a"] += rate
def job_reports(): return totals["a"]
def job_apart(): own.append(1)
"""


@pytest.mark.parametrize("source", [CHAIN], ids=["chain"])
def test_jobs_follow_their_state_to_the_hooks(sharing: Sharing) -> None:
    """That includes a job that only reads what another one there changes."""
    assert sharing == (["job_apart"], {"job_charges": ["rate"], "job_reports": ["totals"]})
