"""`If-Match` and `If-None-Match` on every route that takes them (RFC 9110, section 13)."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.gateway.live import LiveGateway, head

# If-Match, If-None-Match, the status of a read, and whether a write applies if the key exists and
# if it does not. TAG is the current or last ETag.
CASES = [
    ("TAG", None, 200, True, False),
    ('"1", TAG, "999999"', None, 200, True, False),
    (' ,"a,b",TAG ,', None, 200, True, False),
    ('"1", "2"', None, 412, False, False),
    ("W/TAG", None, 412, False, False),
    ('"*"', None, 412, False, False),
    ("", None, 412, False, False),
    (f'"{"9" * 5_000}"', None, 412, False, False),
    ("*", None, 200, True, False),
    ('"0"', None, 412, False, True),
    (None, "*", 304, False, True),
    (None, "TAG", 304, False, True),
    (None, '"1", W/TAG', 304, False, True),
    (None, '"1", "x", "0"', 200, True, True),
    ("*", '"1"', 200, True, False),
    ("*", "TAG", 304, False, False),
    ("*", "*", 304, False, False),
    ("TAG", "W/TAG", 304, False, False),
    ("TAG", '"1"', 200, True, False),
    ('"1"', "TAG", 412, False, False),
]


@pytest.mark.slow
def test_every_form_on_every_method(live: LiveGateway) -> None:
    """A read of a missing key is 404 whatever its preconditions are."""
    for match, none_match, read, if_present, if_absent in CASES:
        for method, path in (("PUT", "/kv/tagged"), ("DELETE", "/kv?key=tagged")):
            tag = f'"{live.client.put("tagged", b"old")}"'
            given = {"If_Match": match, "If_None_Match": none_match}
            headers = {k: v.replace("TAG", tag) for k, v in given.items() if v is not None}
            assert live.api("GET", path, **headers).status == read, headers
            response = live.api(method, path, **headers)
            assert response.status == (200 if if_present else 412), (method, headers)
            if not if_present:
                assert (response.headers["etag"], response.json["code"]) == (
                    tag,
                    "revision_mismatch",
                )
                assert live.api("GET", path).body == b"old"
            elif method == "PUT":
                assert response.headers["etag"] == live.api("GET", path).headers["etag"] != tag
            live.client.delete("tagged")
            assert live.api("GET", path, **headers).status == 404
            assert live.api(method, path, **headers).status == (200 if if_absent else 412), headers


@pytest.mark.parametrize("value", ["abc", '"1" "2"', '*, "1"', 'w/"1"', '"1', '"1", 2'])
def test_a_write_refuses_an_invalid_value(live: LiveGateway, value: str) -> None:
    """Ignoring it would make the write unconditional."""
    with live.unchanged():
        for name in ("If_Match", "If_None_Match"):
            assert live.api("PUT", "/kv/invalid", b"", **{name: value}).status == 400


def test_a_list_is_evaluated_atomically(live: LiveGateway) -> None:
    """Of several writers with the same list exactly one succeeds, and with `*` all do."""
    tags = f'"1", "{live.client.put("raced", b"")}", "999999"'

    def write(value: str) -> int:
        return live.api("PUT", "/kv/raced", b"", If_Match=value).status

    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(write, [tags] * 4)) == [200, 412, 412, 412]
        assert set(pool.map(write, ["*"] * 8)) == {200}
    assert write(", ".join(f'"{number}"' for number in range(1, 100))) == 400


@pytest.mark.slow
def test_pages_and_lists_take_preconditions_too(live: LiveGateway) -> None:
    """Proxies that compress a page weaken its ETag. A list of keys exists but has no ETag."""
    tag = live.api("GET", "/docs").headers["etag"]
    assert live.api("GET", "/docs", If_None_Match=f'"x", W/{tag}').status == 304
    assert live.api("GET", "/docs", If_Match='"x"').status == 412
    assert live.exchange(head("GET", "/docs", 'If-Match: "x"', f"If-Match: {tag}")).status == 200
    assert [live.api("GET", "/kv", If_Match=each).status for each in ("*", '"1"')] == [200, 412]


def test_a_conditional_write_keeps_the_ttl_of_a_counter(live: LiveGateway) -> None:
    """Only the increment that creates the key sets it."""
    assert live.api("POST", "/increment", {"key": "window", "ttl_ms": 600_000}).status == 200
    assert live.api("PUT", "/kv/window?keep_ttl", If_Match="*").status == 200
    entry = live.client.get("window")
    assert (entry.version, entry.expires_ms is None) == (2, False)
