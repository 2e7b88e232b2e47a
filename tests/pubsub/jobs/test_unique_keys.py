"""The unique key that is derived from a job's name and payload."""

import inspect
import sys
from hashlib import sha256

import pytest

from cluster.core.machine import operations
from tests.harness.entries import Driver
from tremula.jobs.unique_keys import derive_key, key_of_bytes


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        ('{"user":7,"month":3}', '{"month":3,"user":7}', True),
        ('[{"b":{"y":1,"x":2},"a":0}]', ' [ {"a": 0, "b": {"x": 2, "y": 1}} ]\n', True),
        ('{"n":"Jānis/"}', r'{"n":"J\u0101nis\/"}', True),
        ("[1,0,0.00001,1000000000000000000000]", "[1.0,-0.0,1e-05,1e+21]", True),
        ("[1,2]", "[2,1]", False),
        ("[1]", "[true]", False),
        ("[1]", '["1"]', False),
        ("[9007199254740993]", "[9007199254740992]", False),
        ("[0.1]", "[0.10000000000000000001]", False),
        ("[-0.5]", "[0.5]", False),
        ('{"a":1,"a":2}', '{"a":2}', False),
        ("1.10", "1.1", False),  # may be text, such as a version
        ("{not json", "{not  json", False),
        pytest.param("[" * 100_000, "[1e999999999]", False, id="extreme"),
    ],
)
def test_json_notation_does_not_matter(one: str, other: str, is_same: bool) -> None:
    """Only different values have different keys."""
    assert (derive_key("n", one.encode()) == derive_key("n", other.encode())) is is_same


@pytest.mark.parametrize(("version", "is_found"), [(9, False), (10, True)])
def test_a_job_of_an_earlier_client_is_still_a_duplicate(version: int, is_found: bool) -> None:
    """Its key is the hash of the exact bytes. Older entries apply as they did."""
    driver, payload = Driver(), b'{"user":7,"month":3}'
    job = ["mail", "send", payload, None, None]
    earlier_key = f"send:{sha256(payload).hexdigest()[:32]}"
    first, _ = driver.do("job.submit", *job, {"unique_key": earlier_key})
    submit = operations.pack(
        0, 0, "job.submit", [*job, {"unique_key": derive_key("send", payload)}]
    )
    body = operations.seal([submit], driver.wall_ms, driver.elapsed_ms, version)
    ((second, _),) = driver.apply(bytes((operations.REGULAR,)) + body).results
    assert (second == first) is is_found
    assert driver.do("job.submit", *job, {"unique_key": "send:mine"})[1] is True


@pytest.mark.parametrize(
    ("excess", "leaf", "is_normalized"),
    [(0, b"1.10", True), (1, b"1.10", False), (1, b"1", True)],
)
def test_a_deep_payload_keeps_the_key_of_0_8(excess: int, leaf: bytes, is_normalized: bool) -> None:
    """Otherwise a retry across the upgrade would create a second job.

    Stored keys allow a fraction two frames per level and three more, or else hash the bytes.
    """
    levels = (sys.getrecursionlimit() - len(inspect.stack(0)) - 3) // 2 + excess
    payload = b"[ " * levels + leaf + b"]" * levels
    normalized = payload.replace(b" ", b"").replace(b"1.10", b"1.1")
    assert derive_key("j", payload) == key_of_bytes("j", normalized if is_normalized else payload)
