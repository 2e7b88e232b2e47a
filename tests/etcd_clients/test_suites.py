"""The test suites in the wheels of etcd3gw and tooz, with the leader killed in the middle.

The expected totals are those against etcd 3.4.
"""

import re
from pathlib import Path

import pytest
import trio

from tests.harness.etcd.processes import background
from tests.harness.etcd.programs import program
from tests.harness.etcd.stores import Store
from tests.harness.waiting import until

SUITE_TIMEOUT_S = 600.0


@pytest.mark.costly
@pytest.mark.parametrize(
    ("package", "module", "passed", "skipped"),
    [
        pytest.param("etcd3gw", "etcd3gw.tests.test_etcd3gw", 23, 0, marks=pytest.mark.slow),
        pytest.param("tooz", "tooz.tests.test_coordination", 65, 18, marks=pytest.mark.full),
    ],
)
async def test_suite(
    store: Store, tmp_path: Path, package: str, module: str, passed: int, skipped: int
) -> None:
    """Both clients take one address, so they use a follower."""
    node = await store.follower()
    environment = {
        "TOOZ_TEST_URL": f"etcd3+{store.urls[node]}",
        "TOOZ_TEST_HTTP_URL": store.urls[node],
        "TOOZ_TEST_ETCD_PORT": str(store.ports[node]),
    }
    command = [program(package, "pytest"), "--verbose", "--pyargs", module]
    async with background(command, tmp_path / "suite.log", environment) as suite:

        def count(outcome: str) -> int:
            return len(re.findall(rf"::\w+ {outcome}\b", suite.output()))

        def is_half_done() -> bool:
            return count("PASSED") >= passed // 2 or suite.process.poll() is not None

        await until(is_half_done, timeout_s=SUITE_TIMEOUT_S)
        await store.kill_leader(sparing=node)
        with trio.fail_after(SUITE_TIMEOUT_S):
            assert await suite.process.wait() == 0, suite.output()
        assert (count("PASSED"), count("SKIPPED")) == (passed, skipped)
