"""The template language: its functions, its errors, and what it may not do."""

import base64
import codecs
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from hooks.templates import sandbox
from hooks.templates.store import KEY, MEMBERS, Query, RenderError, Rows
from tests.harness.paths import ROOT

NGINX_EXAMPLE = ROOT / "examples/nginx/upstream.conf.j2"
NGINX = os.environ.get("TREMULA_NGINX") or shutil.which("nginx")
DATA = {"a": b"{{ 7 * 7 }}", "bin": b"\xff", "s/1": b'{"port": 80}', "s/2": b"junk", "to": b"s/"}


def render(path: Path, source: str | bytes | None = None, data: dict[str, bytes] = DATA) -> str:
    def read(query: Query) -> Rows:
        if query.function == MEMBERS:
            return [("a", b"[::1]:7471")]
        matches = str.__eq__ if query.function == KEY else str.startswith
        return [(key, value) for key, value in data.items() if matches(key, query.argument)]

    if source is not None:
        path.write_bytes(source.encode() if isinstance(source, str) else source)
    return sandbox.render(str(path), None, read, 1_000).decode()


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ('{{ key("a") }}\n', "{{ 7 * 7 }}\n"),
        ('{{ key("no", "x") }} {{ key("no") is defined }} {{ key("bin") | d("y") }}', "x False y"),
        ('{{ keys(key("to")) | map(attribute="name") | join }}', "12"),
        ('{{ (key("s/1") | from_json).port }} {{ key("s/2") | from_json(0) }}', "80 0"),
        (
            "{% for m in members() %}{{ m.name }} {{ m.host }} {{ m.port }}{% endfor %}",
            "a ::1 7471",
        ),
        ('{{ "é" | b64encode | b64decode }} {{ "a\n" is matching("a") }}', "é False"),
        ('{{ keys("to") | tojson }}', '[{"key": "to", "name": "", "value": "s/"}]'),
        ('{{ (keys("s/") | sort(reverse=true))[0]["name"] }}', "2"),
        (codecs.BOM_UTF8 + b"a\r\nb\r\n", "a\nb\n"),
        ("é\r\n".encode("utf-16"), "é\n"),
    ],
)
def test_output(tmp_path: Path, source: str | bytes, expected: str) -> None:
    """Values stay text, and files from Windows editors are read correctly."""
    assert render(tmp_path / "t", source) == expected


LONG = "???>>>" * 20 + "é"


@pytest.mark.parametrize(
    ("value", "filters", "expected"),
    [
        (base64.encodebytes(LONG.encode()), "b64decode", LONG),
        (base64.encodebytes(LONG.encode()).replace(b"\n", b"\r\n"), "b64decode", LONG),
        (base64.urlsafe_b64encode(LONG.encode()).rstrip(b"="), "b64decode", LONG),
        ("YQ==\r\n".encode("utf-8-sig"), "b64decode", "a"),
        ("YQ==\r\n".encode("utf-16"), "b64decode", "a"),
        (b"/wA=", "b64decode | b64encode", "/wA="),
        (b"\xff\x00", "b64encode", "/wA="),
        ("[1]\r\n".encode("utf-8-sig"), "from_json", "[1]"),
        ("[1]\r\n".encode("utf-16"), "from_json", "[1]"),
        (b"\xff", "from_json(0)", "0"),
        ("80\r\n".encode("utf-8-sig"), "int", "80"),
        ("0.5\n".encode("utf-8-sig"), "float", "0.5"),
        ("10.0.0.1:80\r\n".encode("utf-8-sig"), "trim is socket_address", "True"),
    ],
)
def test_filters_accept_what_tools_produce(
    tmp_path: Path, value: bytes, filters: str, expected: str
) -> None:
    """Line breaks, missing padding, byte-order marks and binary data are no errors."""
    assert render(tmp_path / "t", f'{{{{ key("v") | {filters} }}}}', {"v": value}) == expected


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("\n{{ typo }}", "t:2: 'typo' is undefined"),
        ('{{ key("no") }}', 't:1: key "no" does not exist'),
        ('{{ [key("no")] }}', 'key "no" does not exist'),
        ('{{ key("no") | tojson }}', 'key "no" does not exist'),
        ('{{ key("bin") }}', "is not UTF-8"),
        ('{{ keys("bin") | tojson }}', "is not UTF-8"),
        ("{{ key(1) }}", "takes a string"),
        ('{{ key("s/2") | from_json }}', "from_json: "),
        ('{{ "a*b=" | b64decode }}', "b64decode: "),
        ("\n\n{% if %}", "t:3: "),
        (b"a\nb\xe9\n", "t:2: is not UTF-8"),
        ("", "t is empty"),
        ("{{ members }}", "cannot print a function"),
        ("{{ [1] | select }}", "cannot print an iterator"),
        ("{{ [1] | random }}", "No filter named 'random'"),
        ("{{ 'x' * 1001 }}", "larger than 1000 bytes"),
        ("{{ key.__globals__ }}", "unsafe"),
        ("{% macro m() %}{{ m() }}{% endmacro %}{{ m() }}", "recursion"),
    ],
)
def test_errors_name_the_cause(tmp_path: Path, source: str | bytes, expected: str) -> None:
    """An error has the file, the line if there is one, and the reason."""
    with pytest.raises(RenderError, match=expected):
        render(tmp_path / "t", source)


def test_only_templates_in_the_same_directory_can_be_included(tmp_path: Path) -> None:
    """Other files, and templates elsewhere, are refused even through a symbolic link."""
    folder = tmp_path / "templates"
    folder.mkdir()
    for file in (tmp_path / "outside.j2", folder / "token", folder / "part.j2"):
        file.write_text('{{ key("to") }}')
    (folder / "link.j2").symlink_to(tmp_path / "outside.j2")
    assert render(folder / "t", '{% include "part.j2" %}') == "s/"
    assert render(folder / "t", '{% include "part.j2" without context %}') == "s/"
    (folder / "macros.j2").write_text('{% macro m() %}{{ key("to") }}{% endmacro %}')
    assert render(folder / "t", '{% from "macros.j2" import m %}{{ m() }}') == "s/"
    for name in ("token", "link.j2", "../outside.j2", tmp_path / "outside.j2"):
        with pytest.raises(RenderError, match="cannot include"):
            render(folder / "t", f'{{% include "{name}" %}}')


def test_the_nginx_example_lists_only_valid_addresses() -> None:
    """Invalid values add nothing, and without services the block is still valid."""
    invalid = [
        b"10.0.0.1:80; } server { listen 81", b"10.0.0.1:80\nbackup", b"10.0.0.1:0", b"\xff", b"",
        b"10.0.0.1:65536", b"10.0.0.256:80", b"no-such-host:80", b"unix:/socket", b"[::1%a;b]:80",
    ]  # fmt: skip
    data = {f"services/web/{number}": value for number, value in enumerate(invalid)}
    empty = render(NGINX_EXAMPLE, data={})
    assert "server 127.0.0.1:1 down;" in empty
    assert render(NGINX_EXAMPLE, data=data) == empty
    data |= {"services/web/a": b"[::1]:81", "services/web/b": b"10.0.0.1:80\n"}
    expected = "upstream web {\n    server 10.0.0.1:80;\n    server [::1]:81;\n}\n"
    assert render(NGINX_EXAMPLE, data=data) == expected


@pytest.mark.skipif(NGINX is None, reason="there is no nginx")
@pytest.mark.parametrize("addresses", [[], [b"127.0.0.1:81", b"[::1]:81", b"}"]])
def test_nginx_accepts_the_example(tmp_path: Path, addresses: list[bytes]) -> None:
    """The example's own check passes, with services and without."""
    folder = shutil.copytree(
        NGINX_EXAMPLE.parent, tmp_path / "nginx", ignore=lambda *_: [".tremula"]
    )
    data = {f"services/web/{number}": value for number, value in enumerate(addresses)}
    text = render(folder / "nginx.conf.j2", data=data)
    (folder / ".tremula").mkdir()
    (folder / ".tremula/nginx.conf").write_text(text)
    path = os.pathsep.join((os.path.dirname(str(NGINX)), os.environ["PATH"]))
    subprocess.run([folder / "nginx.sh", "-t", "-c", "nginx.conf"], env={"PATH": path}, check=True)
