"""Operations are logged with digests of the values that they compare, and decide as before."""

from itertools import product
from typing import Any

import msgpack
import pytest

from cluster.core.machine.compared_values import with_digests
from tests.cluster.features.etcd.model import with_history
from tremula.values.read_sets import fingerprint

SECRET = b"s3cr3t"
TXN = [[["k", "value", "!=", SECRET]], [], []]
EFFECTS = (("kv.check", ([["k", SECRET]], 5)), ("txn", TXN))
ETCD_TXN = [[[b"k", b"", "value", "=", SECRET]], [], []]


@pytest.mark.parametrize(
    ("name", "args"),
    [
        *EFFECTS,
        ("group.checkpoint", ["g", "m", [], [[0, 1, EFFECTS]]]),
        ("group.settle", ["g", "m", [], [[1, EFFECTS]]]),
        ("workflow.step", ["q", 1, 1, [[1, EFFECTS]], "name"]),
        ("etcd.txn", [[], [], [["txn", *ETCD_TXN]]]),
    ],
)
def test_no_compared_value_is_logged(name: str, args: Any) -> None:
    """The sender's arguments stay as they are."""
    packed = msgpack.packb(args)
    assert SECRET not in msgpack.packb(with_digests(name, args))
    assert msgpack.packb(args) == packed


def test_digests_decide_as_their_values_do() -> None:
    """The cases include missing keys, and values around the length of a digest."""
    driver, values = with_history(), [b"", b"a", b"a" * 31, b"a" * 32]
    for number, value in enumerate(values):
        driver.do("put", str(number), value)
    for key, value, operator in product("01234", values, ("=", "!=", "<")):
        operations: dict[str, list[Any]] = {
            "kv.check": [[[key, fingerprint(value)]]],
            "txn": [[[key, "value", operator, value]], []],
            "etcd.txn": [[[key.encode(), b"9", "value", operator, value]], [], []],
        }
        for name, args in operations.items():
            assert driver.do(name, *with_digests(name, args)) == driver.do(name, *args)
