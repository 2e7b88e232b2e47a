"""The contents of rendered files, for valid and invalid entries."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hooks.handlers.renderers import NamedValue, Rendering, render
from tests.hooks.workbench import definition

HEADER = "# Made by the handler h: changes are overwritten.\n"
MEMBERS = [
    NamedValue("b", b"10.0.0.2:7471"),
    NamedValue("a", b"10.0.0.1:7471"),
    NamedValue("c", b"[fd00::3]:7"),
]


def rendered(entries: list[NamedValue], **keys: object) -> Rendering:
    handler = definition(type="file", path="/etc/made", **keys)
    return render(handler, entries)


def groups(entries: list[NamedValue], **keys: object) -> Any:
    return json.loads(rendered(entries, renderer="file_sd", **keys).content)


def test_members_become_lines_of_a_hosts_file() -> None:
    """Lines are sorted by name, and the domain is appended to each name."""
    result = rendered(MEMBERS, domain="cluster.test")
    assert result.content.decode() == HEADER + (
        "10.0.0.1\ta.cluster.test\n10.0.0.2\tb.cluster.test\nfd00::3\tc.cluster.test\n"
    )
    assert (result.entries, result.omitted) == (3, ())
    assert rendered(list(reversed(MEMBERS)), domain="cluster.test") == result


def test_keys_become_lines_of_a_hosts_file() -> None:
    """A value is an address, or an object with an address and names."""
    entries = [
        NamedValue("web", b" 10.1.0.1\n"),
        NamedValue("db", b'{"address": "10.1.0.2", "names": ["db", "db-main"]}'),
        NamedValue("cache", b'{"address": "::1"}'),
    ]
    result = rendered(entries, source="hosts/")
    assert result.content.decode() == HEADER + "::1\tcache\n10.1.0.2\tdb db-main\n10.1.0.1\tweb\n"


def test_no_keys_produce_an_empty_file() -> None:
    """Without keys there is a valid file without entries."""
    assert rendered([], source="hosts/").content.decode() == HEADER
    assert groups([], source="targets/") == []


def test_members_become_targets() -> None:
    """Each target has the handler's port and labels, and the node's name."""
    found = groups(MEMBERS, port=9100, labels={"job": "tremula"})
    assert found == [
        {"targets": ["10.0.0.1:9100"], "labels": {"job": "tremula", "node": "a"}},
        {"targets": ["10.0.0.2:9100"], "labels": {"job": "tremula", "node": "b"}},
        {"targets": ["[fd00::3]:9100"], "labels": {"job": "tremula", "node": "c"}},
    ]


def test_keys_become_targets_grouped_by_their_labels() -> None:
    """A value is a target, or an object with targets and labels; the handler's port is a
    default."""
    entries = [
        NamedValue("x", b"web-1.test:80"),
        NamedValue("y", b"web-2.test"),
        NamedValue("z", b'{"targets": ["10.0.0.9", "10.0.0.8:1"], "labels": {"env": "live"}}'),
    ]
    assert groups(entries, source="targets/", port=9100) == [
        {"targets": ["web-1.test:80", "web-2.test:9100"], "labels": {}},
        {"targets": ["10.0.0.8:1", "10.0.0.9:9100"], "labels": {"env": "live"}},
    ]


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("a", b"no address", "not an IP address"),
        ("a", b"\xff\xfe", "not text"),
        ("a", b"10.0.0.1\n10.0.0.2 evil", "not an IP address"),
        ("a", b"fe80::1%x\n6.6.6.6 bank.test", "not an IP address"),  # a zone may be anything
        ("a", b'{"address": "fe80::1%\\ud800"}', "not an IP address"),
        ("a b", b"10.0.0.1", "not a host name"),
        ("a\n6.6.6.6 bank.test", b"10.0.0.1", "not a host name"),
        ("a" * 64, b"10.0.0.1", "not a host name"),
        ("", b"10.0.0.1", "not a host name"),
        ("#", b"10.0.0.1", "not a host name"),
        ("a", b'{"address": 7}', "not an IP address"),
        ("a", b'{"address": "10.0.0.1", "names": []}', "names"),
        ("a", b'{"address": "10.0.0.1", "names": ["x y"]}', "not a host name"),
        ("a", b'{"address": "10.0.0.1", "alias": "x"}', "only address and names"),
        ("a", b'{"address": "10.0.0.1"', "is not a JSON object"),
        ("a", b"{" * 100_000, "is not a JSON object"),
    ],
)
def test_invalid_host_is_omitted(name: str, value: bytes, reason: str) -> None:
    """An invalid key is omitted entirely and does not affect other keys."""
    result = rendered([NamedValue(name, value), NamedValue("good", b"10.0.0.7")], source="hosts/")
    assert result.content.decode() == HEADER + "10.0.0.7\tgood\n"
    ((left_out, why),) = result.omitted
    assert (left_out, result.entries) == (name, 1)
    assert reason in why


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (b"host:99999", "not HOST:PORT"),
        (b"host:", "not HOST:PORT"),
        (b"host:" + b"1" * 5_000, "not HOST:PORT"),  # more digits than int() accepts
        (b'{"targets": ["[fe80::1%a b]:80"]}', "not a host name"),
        (b'{"targets": ["[fe80::1%\\ud800]:80"]}', "not a host name"),
        (b"a host:80", "not a host name"),
        (b"host", "names no port"),
        (b"\xff", "not text"),
        (b'{"targets": "host:80"}', "targets"),
        (b'{"targets": []}', "targets"),
        (b'{"targets": [1]}', "not HOST:PORT"),
        (b'{"targets": ["host:80"], "labels": []}', "labels"),
        (b'{"targets": ["host:80"], "labels": {"a-b": "x"}}', "not a valid label name"),
        (b'{"targets": ["host:80"], "labels": {"a": 1}}', "label a"),
        (b'{"targets": ["host:80"], "labels": {"a": "\\ud800"}}', "not valid Unicode"),
    ],
)
def test_invalid_target_is_omitted(value: bytes, reason: str) -> None:
    """A target that would make Prometheus reject the whole file is omitted."""
    entries = [NamedValue("bad", value), NamedValue("good", b"good:80")]
    result = rendered(entries, renderer="file_sd", source="targets/")
    assert json.loads(result.content) == [{"targets": ["good:80"], "labels": {}}]
    ((name, why),) = result.omitted
    assert name == "bad"
    assert reason in why


@pytest.mark.slow
@given(st.lists(st.tuples(st.text(max_size=20), st.binary(max_size=60)), max_size=8))
def test_any_keys_give_valid_files(entries: list[tuple[str, bytes]]) -> None:
    """Arbitrary keys produce a well-formed hosts file and well-formed JSON targets."""
    keys = [NamedValue(*entry) for entry in entries]
    result = rendered(keys, source="x/")
    lines = result.content.decode().splitlines()
    assert len(lines) == 1 + result.entries == 1 + len(entries) - len(result.omitted)
    assert all(len(line.split("\t")) == 2 for line in lines[1:])
    for group in groups(keys, source="x/", port=1):
        assert group["targets"]
