"""Parsing the exports of Consul and etcd. The samples follow Consul 1.7.3 and etcd 3.4.16."""

import base64
import io
import json
from collections.abc import Iterator

import pytest

from cluster.cli.import_export.exports import ExportReader, detect
from cluster.cli.import_export.lines import LINE_BYTES_MAX, BadRecord, decode_chunks
from cluster.cli.import_export.records import read_json
from tremula.limits.keys import VALUE_BYTES_MAX

CONSUL = """[
	{
		"key": "app/",
		"flags": 0,
		"value": ""
	},
	{
		"key": "app/bin",
		"flags": 18446744073709551615,
		"value": "/wA="
	},
	{
		"key": "app/é \\u003c\\u0026\\u003e",
		"flags": 0,
		"value": "Wm/Dqw=="
	}
]
"""
HEADER = '"header":{"cluster_id":14841639068965178418,"member_id":1,"revision":6,"raft_term":2}'
ETCD = (
    "{" + HEADER + ',"kvs":['
    '{"key":"L2FwcC9iaW4=","create_revision":5,"mod_revision":5,"version":1,"value":"/wA="},'
    '{"key":"L2FwcC9lbXB0eQ==","create_revision":3,"mod_revision":3,"version":1},'
    '{"key":"L2FwcC9saXZl","create_revision":6,"mod_revision":6,"version":1,"value":"eA==",'
    '"lease":7587899828333591819}],"count":30}\n'
)
CONSUL_KEYS = {"app/": b"", "app/bin": b"\xff\0", "app/é <&>": "Zoë".encode()}
ETCD_KEYS = {"/app/bin": b"\xff\0", "/app/empty": b""}


def _read(text: str, size: int = 1 << 20, **options: bool) -> tuple[dict[str, bytes], list[str]]:
    source, chunks = detect((text[at : at + size] for at in range(0, len(text), size)), pytest.fail)
    assert source is not None
    reader = ExportReader(**options)
    keys = {record.key: record.value for record in reader.read(source, chunks)}
    return keys, reader.warnings()


def _etcd(*pairs: tuple[bytes, bytes]) -> str:
    encoded = [[base64.b64encode(each).decode() for each in pair] for pair in pairs]
    return json.dumps({"header": {}, "kvs": [{"key": k, "value": v} for k, v in encoded]})


@pytest.mark.parametrize(
    ("text", "keys"), [(CONSUL, CONSUL_KEYS), (ETCD, ETCD_KEYS)], ids=["consul", "etcd"]
)
def test_an_export_is_read_in_any_layout(text: str, keys: dict[str, bytes]) -> None:
    """It may be reformatted, repeated, or arrive through a pipe in pieces."""
    value = json.loads(text)
    for each in (text, text + text, json.dumps(value), json.dumps(value, indent=2, sort_keys=True)):
        assert _read(each)[0] == _read(each, size=1)[0] == keys


def test_what_is_not_kept_is_reported() -> None:
    """A warning names the keys."""
    assert _read(CONSUL)[1] == ['keys imported without their Consul flags: "app/bin"']
    (skipped,) = _read(ETCD)[1]
    assert "--keep-leased" in skipped
    assert skipped.endswith('"/app/live"')
    keys, (permanent,) = _read(ETCD, keeps_leased=True)
    assert (keys["/app/live"], "never expire" in permanent) == (b"x", True)
    assert "--keys-only" in _read('{"header":{},"kvs":[{"key":"YQ=="}]}')[1][0]
    keys, warnings = _read('[{"key": "\ufffd", "flags": 0, "value": null, "namespace": "a"}]')
    assert (keys, len(warnings)) == ({"\ufffd": b""}, 2)


def test_leased_keys_of_our_own_exports_are_skipped_too() -> None:
    """An imported lock key would otherwise hold its lock forever."""
    text = '{"key": "a", "value": "", "lease": null}\n{"key": "b", "value": "", "lease": "1f"}'
    reader = ExportReader()
    assert [record.key for record in reader.filter_leased(read_json(iter([text])))] == ["a"]
    assert reader.skipped == 1


def test_an_empty_result_has_no_keys() -> None:
    """etcdctl leaves out `kvs` and `count`."""
    assert _read("{" + HEADER + "}\n") == _read('{"kvs": null, "count": 0}') == ({}, [])


def test_no_output_is_not_an_export() -> None:
    """This is what a pipe delivers if etcdctl fails."""
    with pytest.raises(BadRecord, match="is empty"):
        list(ExportReader().read("etcd", iter(["\n"])))


def test_keys_that_cannot_be_stored_are_skipped_only_on_request() -> None:
    """etcd allows any bytes in a key, and larger values."""
    bad = [(b"\xff%d" % n, b"") for n in range(6)] + [(b"big", bytes(VALUE_BYTES_MAX + 1))]
    text = _etcd((b"good", b"1"), *bad)
    with pytest.raises(BadRecord, match=r'"\\xff0": the key is not UTF-8; --skip-invalid'):
        _read(text)
    keys, (warning,) = _read(text, skips_invalid=True)
    assert keys == {"good": b"1"}
    assert warning.endswith('"\\xff4" and 2 more')


@pytest.mark.slow
def test_the_line_of_etcdctl_has_no_length_limit() -> None:
    """Only one key has to fit in memory."""
    text = _etcd(*((b"%d" % n, bytes(VALUE_BYTES_MAX)) for n in range(7)))
    assert len(text) > LINE_BYTES_MAX
    assert len(_read(text)[0]) == 7


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (ETCD.replace('"count"', '"more":true,"count"'), "without --limit"),
        ("{" + HEADER + ',"count":3}', "--count-only"),
        ("{" + HEADER + ',"deleted":3}', 'no field "deleted"'),
        ('{"kvs": 1}', "must be an array"),
        (ETCD[:-2], "truncated"),
        (ETCD[:-40], "is not JSON"),
        (ETCD + "Error: context deadline exceeded", "line 2: is not a JSON object"),
        (ETCD.replace("L2FwcC9saXZl", "/app/live"), "the key is not base64"),
        (CONSUL.replace("Wm/Dqw==", "Zoë"), 'line 12: the value of "app/é <&>" is not base64'),
        (CONSUL.replace('"Wm/Dqw=="', "1234"), "is not base64"),
        (CONSUL.replace('"app/bin"', '"a", "ttl": "1h"'), 'no field "ttl"'),
        (CONSUL.replace('"app/bin"', '"a", "namespace": "b"'), "another namespace"),
        (CONSUL.replace('"app/bin"', "5"), 'is not an object with a "key"'),
        (CONSUL.replace('"app/bin"', '"\\ud800"'), "not UTF-8"),
    ],
    ids=lambda value: value[-24:],
)
def test_a_bad_export_is_reported_with_a_reason(text: str, reason: str) -> None:
    """This includes one that is well-formed but incomplete."""
    with pytest.raises(BadRecord, match=reason):
        _read(text)


@pytest.mark.parametrize(
    "text",
    [
        '{"key":"a","value":"eA=="}\n{"key":"b","value":"plain text"}',
        '[{"key": "a", "value": "eA=="}, {"key": "b", "value": "plain text"}]',
        '[{"key": "a", "value": "eA==", "ttl": "1h"}]',
        '[{"key": "a", "value": "true"}, {"key": "b", "value": "8080"}, {"key": "c", "value": ""}]',
        '{"key": "user", "value": "eA==", "mod_revision": 2}',
        '{"key": "flags", "value": {"header": 1, "kvs": [], "flags": 0}}\n',
        '{"entries": [], "header": 1}',
        "key,flags\na,1\n",
        '{"key": ',
        "[]",
        "",
    ],
)
def test_other_files_are_left_alone(text: str) -> None:
    """In particular, a value that only looks like base64 is not decoded."""
    source, chunks = detect(iter(text), pytest.fail)
    assert (source, "".join(chunks)) == (None, text)


@pytest.mark.parametrize("value", ["eA==", "YWJj", "/wA="])
def test_consul_records_without_flags_need_a_format(value: str) -> None:
    """They could also be our own, unless a later one has flags."""
    records: list[object] = [{"key": "app/", "value": None}, {"key": "app/a", "value": value}]
    with pytest.raises(BadRecord, match=r"--format consul .* --format ndjson"):
        detect(iter([json.dumps(records)]), pytest.fail)
    records.append({"key": "app/b", "value": "", "flags": 1})
    assert _read(json.dumps(records))[0]["app/a"] == base64.b64decode(value)


@pytest.mark.parametrize("separator", ["", "\n  "])
def test_consul_records_on_separate_lines_need_a_format(separator: str) -> None:
    """This is what `jq '.[] | {key, value}'` prints, with and without -c."""
    text = f'{{{separator}"key":"app/","value":""}}\n{{{separator}"key":"a","value":"eA=="}}\n'
    with pytest.raises(BadRecord, match=r"--format consul .* --format ndjson"):
        detect(iter(text), pytest.fail)
    assert _read(text + '{"key":"b","flags":1}')[0]["a"] == b"x"


def test_our_own_export_of_base64_values_is_left_alone_with_a_warning() -> None:
    """`kv export | kv import -` copies any values."""
    text, warnings = '{"key": "a", "value": "eA=="}\n', list[str]()
    source, chunks = detect(iter(text), warnings.append)
    assert (source, "".join(chunks)) == (None, text)
    assert "--format consul" in warnings[0]


def test_the_keys_of_etcd_are_recognized_without_their_response() -> None:
    """This is what `jq .kvs` and `jq .kvs[]` print."""
    keys = json.loads(ETCD)["kvs"]
    assert _read(json.dumps(keys))[0] == _read("\n".join(map(json.dumps, keys)))[0] == ETCD_KEYS


def test_detection_reads_only_the_first_object() -> None:
    """A slow pipe of ordinary records is imported as they arrive."""

    def pipe() -> Iterator[str]:
        yield '{"key": "a", "value": 1}\n'
        pytest.fail("it waited for the second record")

    assert detect(pipe(), pytest.fail)[0] is None


def test_detection_does_not_hide_a_wrong_encoding() -> None:
    """The text would otherwise seem to end there."""
    with pytest.raises(BadRecord, match="is not UTF-8"):
        detect(decode_chunks(io.BytesIO(b'{"key": "\xe9", "value": 1}')), pytest.fail)
