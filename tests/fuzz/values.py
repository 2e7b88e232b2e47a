"""Wrong types, deep nesting and extreme sizes, and where to put them."""

from collections.abc import Iterator
from copy import deepcopy
from random import Random
from typing import Any

import msgpack

Path = tuple[Any, ...]


class Packed(bytes):
    """A value that is already msgpack: what our encoder would refuse, or take long for."""


def _nested(depth: int, head: bytes) -> Packed:
    return Packed(head * depth + b"\xc0")


def _packed(value: object) -> Packed:
    return Packed(msgpack.packb(value))


SMALL: list[Any] = [
    None, True, False, 0, 1, -1, 2**31, 2**53, 2**62, 2**63 - 1, 2**63, 2**64 - 1, -(2**63), 0.5,
    1e308, float("nan"), float("inf"), "", " ", "x", "\0", "a\0b", "\n", "\x1b[2J", "é" * 200,
    "\U0010ffff", "²", "٣s", "*", ">", "a..b", "../..", "%s", "{{", "'", "hooks.kv.>", "job.mail",
    "hook.x", "9" * 5_000, "9" * 30 + "d", "1e999s", "x" * 300, b"", b"x", b"\xff", b'{"a": NaN}',
    b'"\\ud800"', [], [None], [[]], [[], []], [0], [-1], [2**63], ["x"], [b"x"], [{}], [0.5],
    [[None]], [["put"]], [[0, 0, 0, 0]], ["time", 2**63 - 1], {}, {"": None}, {"x": "y"},
    {"x": ["y"]}, {"x": {"y": b"\xff"}}, {b"x": 1}, {1: 2}, {None: None}, msgpack.ExtType(1, b""),
    *(_nested(depth, head) for depth in (20, 110, 400, 1_000) for head in (b"\x91", b"\x81\xa1a")),
]  # fmt: skip
LARGE: list[Any] = [
    _packed(value)
    for value in (
        "x" * 16_000, "x" * 1_000_000, "x" * 4_000_000, "1s" * 8_000, "1s" * 2_000_000,
        "a." * 8_000, "a." * 2_000_000, "*." * 8_000, " " * 4_000_000, "é" * 2_000_000,
        "\x01" * 4_000_000, "(" * 16_000, "9" * 1_000_000, "1," * 1_000_000, "{{a}}" * 800_000,
        b"x" * 1_000_000, b"x" * 4_000_000, b"[" * 1_000_000, b"[" + b"1," * 500_000 + b"1]",
        b"[" + b"[]," * 330_000 + b"1]", list(range(1_000)), list(range(16_000)), [[]] * 16_000,
        ["x"] * 16_000, [f"x{n}" * 30 for n in range(16_000)], [[0] * 16_000] * 12,
        {f"name{n}": n for n in range(16_000)}, {f"name{n}": "v" for n in range(16_000)},
        {"x" * 4_000_000: 1},
    )
]  # fmt: skip


def paths(value: Any, path: Path = ()) -> Iterator[Path]:
    """Yield the path of everything inside `value`."""
    if isinstance(value, list | dict):
        for step in range(len(value)) if isinstance(value, list) else value:
            yield (*path, step)
            yield from paths(value[step], (*path, step))


def damage(args: list[Any], random: Random, large_share: float) -> tuple[list[Any], str]:
    """Return `args` with one part replaced, dropped, added or repeated, and a description."""
    args = deepcopy(args)
    wrong = random.choice(LARGE if random.random() < large_share else SMALL)
    described = f"{wrong[:12]!r}... ({len(wrong)} bytes)" if type(wrong) is Packed else repr(wrong)
    *steps, last = random.choice(list(paths(args)) or [(0,)])
    container = args
    for step in steps:
        container = container[step]
    position, chance = [*steps, last], random.random()
    if chance < 0.05 or not container:
        if isinstance(container, list):
            container.append(wrong)
        else:
            container["unknown"] = wrong
        return args, f"{described[:60]} added to {steps}"
    if chance < 0.1:
        del container[last]
        return args, f"{position} dropped"
    if chance < 0.1 + large_share / 2 and steps and isinstance(container, list):
        times = random.choice((990, 9_000))
        container += [_packed(container[last])] * times
        return args, f"{position} repeated {times} times"
    container[last] = wrong
    return args, f"{described[:60]} at {position}"


def encode(value: Any) -> bytes:
    """Pack a value that may contain `Packed` parts."""
    if type(value) is Packed:
        return value
    if type(value) is list:
        return b"".join([msgpack.Packer().pack_array_header(len(value)), *map(encode, value)])
    if type(value) is dict:
        parts = (encode(part) for pair in value.items() for part in pair)
        return b"".join([msgpack.Packer().pack_map_header(len(value)), *parts])
    return bytes(msgpack.packb(value))
