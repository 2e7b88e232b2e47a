"""`--json` keeps every byte and digit."""

import json

import pytest

from cluster.cli.console import json_output
from tests.harness.cli_node import run
from tremula import open_client
from tremula.values import exact_json


@pytest.mark.parametrize(
    ("data", "text", "encoding"),
    [(b'"a\\"\t\n', '"a\\"\t\n', None), (b"", "", None), (b"\xff\0\n", "/wAK", "base64")],
)
def test_a_payload_keeps_its_bytes(
    endpoint: str, data: bytes, text: str, encoding: str | None
) -> None:
    """Text is not escaped twice, and binary data is marked."""
    with open_client(endpoint) as client:
        job = client.submit("payloads", "any", data)
    shown = run("job", "show", "payloads", str(job.id), "--json", "--endpoints", endpoint).json
    assert (shown["payload"], shown.get("payload_encoding")) == (text, encoding)


def test_nested_bytes_and_lone_surrogates_are_kept() -> None:
    """The effects of a schedule have bytes in arrays, and a JSON result may have any escape."""
    printed = json_output.dumps([("put", b"a\n", b"\xff"), "\ud800"]).encode()
    binary = {"value": "/w==", "value_encoding": "base64"}
    assert json.loads(printed) == [["put", "a\n", binary], "\ud800"]


def test_a_result_keeps_its_digits(endpoint: str) -> None:
    """Workers in other languages store numbers that a float cannot hold."""
    text = "[10.00, 1e400, 0.12345678901234567890]"
    with open_client(endpoint) as client, client.jobs("results") as jobs:
        job = client.submit("results", "any")
        next(iter(jobs)).complete(exact_json.loads(text))
    for verb in ("show", "wait"):
        printed = run("job", verb, "results", str(job.id), "--json", "--endpoints", endpoint).out
        assert f'"result": {text}' in printed
