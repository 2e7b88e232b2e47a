"""Tests for loading and validating node configuration, and for its error messages."""

import re
from dataclasses import fields
from pathlib import Path

import pytest
import tomli
from hypothesis import given
from hypothesis import strategies as st

from cluster.core.config import ConfigError, NodeConfig, load
from cluster.core.config.gateway import Settings, settings_of
from cluster.core.config.models import SECTIONS
from cluster.core.config.reference import key_paths
from docs.tools.configuration import render_reference
from hooks.configuration.file_settings import FileSettings
from hooks.configuration.toml_files import key_lines, line_of
from tests.harness.paths import ROOT
from tremula.net.address import Address

CONFIGS = ROOT / "configs"
INCOMING = """
[[webhooks.incoming]]
path = "/a"
sender = "hmac"
secret_file = "a.secret"
topic = "a"
"""
MINIMAL = '[node]\nname = "a"\ndata_dir = "data"\n'


def _load(tmp_path: Path, text: str, **environment: str) -> NodeConfig:
    file = tmp_path / "node.toml"
    file.write_text(text)
    return load(file, environment)


def _problems(tmp_path: Path, text: str, **environment: str) -> list[str]:
    with pytest.raises(ConfigError) as refused:
        _load(tmp_path, text, **environment)
    return [str(line).replace(f"{tmp_path}/", "") for line in refused.value.problems]


@pytest.mark.parametrize(
    "name",
    ["single", "three-node/a", "three-node/b", "three-node/c", "production"],
)
def test_shipped_configurations_are_valid(name: str) -> None:
    """Every file under configs/ loads unchanged."""
    config = load(CONFIGS / f"{name}.toml", {})
    assert config.node.data_dir.is_absolute()


def test_the_reference_lists_every_key() -> None:
    """Each key has a row with its type, default and description, or a section of its own."""
    reference = render_reference()
    for path in key_paths():
        name = path.rpartition(".")[2]
        assert f"`{name}`" in reference or f"[{path}" in reference, path
    assert '| `heartbeat` | duration from 5ms to 10s | `"50ms"` | ' in reference
    assert reference.index("## `[[hooks.veto]]`") < reference.index("### `[raft]`")
    assert "| `data_dir` | path | required | " in reference


def test_defaults_complete_a_minimal_file(tmp_path: Path) -> None:
    """A name and a directory suffice for one node on loopback. Paths are relative to the file."""
    config = _load(tmp_path, MINIMAL)
    assert config.node.data_dir == tmp_path / "data"
    assert config.listen.client == Address("127.0.0.1", 7470)
    assert (config.raft.heartbeat_ms, config.tls.enabled) == (50, False)


def test_all_problems_are_listed_with_line_and_nearest_spelling(tmp_path: Path) -> None:
    """Wrong keys, types, sections, patterns and topics are reported together."""
    text = """\
[node]
name = "a b"
dat_dir = "x"
[raft]
heartbeat = 50
[log]
level = "warnin"
[hoks]
[cluster]
peers = [
  { name = "a", address = "127.0.0.1:1" },
  { name = "b", adress = "127.0.0.1:2" },
]
[[hooks.handlers]]
name = "x"
type = "in_process"
handler_id = "x"
pattern = "hooks.kv.write_commited"
"""
    problems = _problems(tmp_path, text)
    expected = [
        r'node\.toml:8: hoks: there is no section \[hoks\]; did you mean "hooks"\?',
        r"node\.toml:2: node\.name: expected 1 to 63 letters.*got 'a b'",
        r"node\.toml:1: node\.data_dir: is required",
        r'node\.toml:3: node\.dat_dir: unknown key; did you mean "data_dir"\?',
        r"node\.toml:12: cluster\.peers\[1\]\.address: is required",
        r'node\.toml:12: cluster\.peers\[1\]\.adress: .*; did you mean "address"\?',
        r"node\.toml:5: raft\.heartbeat: expected a duration such as .*",
        r"node\.toml:7: log\.level: expected .*, got 'warnin'; did you mean \"warning\"\?",
        r"node\.toml:18: hooks\.handlers\[0\]\.pattern: .*"
        r'did you mean "hooks\.kv\.write_committed"\?',
    ]
    assert len(expected) == len(problems)
    for wanted in expected:
        assert any(re.fullmatch(wanted, found) for found in problems), wanted


PUBLIC = '[listen]\nclient = "10.0.0.1:7470"\n'


def test_plaintext_off_loopback_is_refused_unless_insecure(tmp_path: Path) -> None:
    """A non-loopback address requires certificates or an explicit `insecure = true`."""
    (problem,) = _problems(tmp_path, MINIMAL + PUBLIC)
    assert problem.startswith("node.toml:5: listen.client: traffic of 10.0.0.1:7470")
    assert "insecure = true" in problem
    _load(tmp_path, MINIMAL + PUBLIC + "[tls]\ninsecure = true\n")


def test_certificates_come_together_and_exclude_insecure(tmp_path: Path) -> None:
    """An incomplete set of certificate files is an error, and so is `insecure` alongside them."""
    problems = _problems(tmp_path, MINIMAL + '[tls]\nca = "ca.crt"\ninsecure = true\n')
    assert [problem.split(":")[2].strip() for problem in problems] == [
        "tls.certificate",
        "tls.key",
        "tls.insecure",
    ]


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        ('[cluster]\njoin = ["127.0.0.1:1"]\npeers = [{name="a",address="127.0.0.1:2"}]', "joins"),
        ('[cluster]\npeers = [{name="b",address="127.0.0.1:2"}]', '"a", is not among them (b)'),
        (
            '[cluster]\npeers = [{name="a",address="127.0.0.1:2"},'
            '{name="b",address="127.0.0.1:2"}]',
            "127.0.0.1:2 is listed twice",
        ),
        ('[listen]\npeer = "127.0.0.1:9"\nhttp = "127.0.0.1:9"', "already the address"),
        (
            '[listen]\npeer = "127.0.0.1:9"\nhttp = "0.0.0.0:9"\n[tls]\ninsecure = true',
            "0.0.0.0:9 overlaps with 127.0.0.1:9, the address of",
        ),
        ('[listen]\npeer = "0.0.0.0:9"\n[tls]\ninsecure = true', "others cannot dial 0.0.0.0:9"),
        ('[gateway]\nlisten = "127.0.0.1:7470"', "already the address of listen.client"),
        ('[gateway]\nlisten = "0.0.0.0:7473"', "would leave this machine in plaintext"),
        ('[gateway]\ncertificate = "a.crt"', "gateway.key: a certificate and its key belong"),
        ('[gateway]\ncors_origins = ["*"]', "gateway.cors_origins: '*' is not the origin"),
        ("[limits.gateway]\ncallers_max = 0", "callers_max) > 0"),
        (INCOMING * 2, 'node.toml:12: webhooks.incoming[1].path: "/a" is listed twice:'),
        ("[raft]\nheartbeat = '150ms'", "at least 3 heartbeats, 450 ms"),
        ("[raft]\nelection_timeout_max = '300ms'", "above election_timeout_min (300 ms)"),
        ("[raft]\nheartbeat = '1ms'", "expected a duration from 5ms to 10s"),
        ("[raft]\nheartbeat_ms = 60", 'heartbeat_ms: unknown key; did you mean "heartbeat"?'),
        ("[limits.client]\npage_rows_max = 90000", "page_rows_max <= RANGE_ROWS_MAX"),
        (
            "[limits.hooks]\nkeepalive = '9s'",
            "member_ttl - lease_margin, in milliseconds (one lost keepalive must not end the",
        ),
    ],
)
def test_contradictions_are_refused(tmp_path: Path, lines: str, reason: str) -> None:
    """Values that are valid alone and wrong together are refused with the reason."""
    (problem,) = _problems(tmp_path, MINIMAL + lines)
    assert reason in problem


def test_webhooks_without_a_gateway_cause_a_warning(tmp_path: Path) -> None:
    """Incoming webhooks cause a warning if there is no gateway to receive them."""
    (warning,) = _load(tmp_path, MINIMAL + INCOMING).warnings
    assert "webhooks.incoming: has no effect, because this node runs no gateway" in warning
    assert _load(tmp_path, f"{MINIMAL}[gateway]\n{INCOMING}").warnings == ()


def test_invalid_gateway_hosts_cause_a_warning(tmp_path: Path) -> None:
    """A host must not include a port or a scheme, but an IPv6 address may contain colons."""
    hosts = '["a.example", "::1", "10.0.0.1", "a.example:7473", "https://a.example"]'
    found = _load(tmp_path, f"{MINIMAL}[gateway]\nhosts = {hosts}").warnings
    assert [each.split(" is not")[0].rpartition(" ")[2] for each in found] == [
        "'a.example:7473'",
        "'https://a.example'",
    ]


def test_a_gateway_runs_only_if_configured(tmp_path: Path) -> None:
    """Off loopback, the gateway uses the node's certificate unless it has its own."""
    assert _load(tmp_path, MINIMAL).gateway is None
    usual = _load(tmp_path, MINIMAL + "[gateway]\n")
    assert _settings(usual) == Settings()
    tls = '[tls]\nca = "ca.crt"\ncertificate = "a.crt"\nkey = "a.key"\n'
    wide = MINIMAL + tls + '[gateway]\nlisten = "0.0.0.0:1"\n'
    assert _settings(_load(tmp_path, wide)).certificate == tmp_path / "a.crt"
    other = 'certificate = "web.crt"\nkey = "web.key"\n'
    assert _settings(_load(tmp_path, wide + other)).certificate == tmp_path / "web.crt"
    behind = _settings(_load(tmp_path, wide + "insecure = true\n"))
    assert (behind.certificate, behind.requires_token) == (None, True)


def _settings(config: NodeConfig) -> Settings:
    assert config.gateway is not None
    return settings_of(config.gateway, config.tls, config.limits.gateway)


def test_labels_are_validated(tmp_path: Path) -> None:
    """Labels are short strings. Errors state the accepted form and the maximum number."""
    config = _load(tmp_path, MINIMAL + 'labels = { zone = "a", "rack/row" = "7" }\n')
    assert config.node.labels == {"zone": "a", "rack/row": "7"}
    for wrong, expected in (
        ('"zone=a"', "expected a table of strings"),
        ('{ zone = "a b" }', "'a b': expected 1 to 63 of the characters"),
        ("{ zone = 1 }", "expected a table of strings"),
        (
            "{ " + ", ".join(f'l{n} = "x"' for n in range(33)) + " }",
            "has 33 labels; the limit is 32",
        ),
    ):
        (problem,) = _problems(tmp_path, f"{MINIMAL}labels = {wrong}\n")
        assert problem.startswith("node.toml:4: node.labels: ")
        assert expected in problem


def test_hook_paths_are_relative_to_the_file(tmp_path: Path) -> None:
    """The hooks directory and the path of a file handler are relative to the configuration file."""
    hooks = '[hooks]\ndirectory = "hooks.d"\n[[hooks.handlers]]\nname = "f"\ntype = "file"\n'
    config = _load(tmp_path, MINIMAL + hooks + 'path = "hosts"\n')
    assert config.hooks.directory == str(tmp_path / "hooks.d")
    (handler,) = config.hooks.handlers
    assert FileSettings.of(handler.settings).path == str(tmp_path / "hosts")


def test_environment_overrides_keys(tmp_path: Path) -> None:
    """TREMULA__SECTION__KEY overrides a key.

    Strings are used as is, other types are parsed as TOML.
    """
    config = _load(
        tmp_path,
        MINIMAL,
        TREMULA__NODE__NAME="1",
        TREMULA__RAFT__HEARTBEAT="20ms",
        TREMULA__CLUSTER__JOIN='["127.0.0.1:5"]',
        TREMULA__HOOKS__ENABLED="false",
        TREMULA_ENDPOINTS="not ours",
    )
    assert (config.node.name, config.raft.heartbeat_ms) == ("1", 20)
    assert config.cluster.join == (Address("127.0.0.1", 5),)
    assert not config.hooks.enabled


def test_environment_overrides_only_the_named_nested_keys(tmp_path: Path) -> None:
    """The variable may name the key, or hold a table with it."""
    text = 'labels = { zone = "a" }\n[hooks.webhooks]\nowner_networks = ["10.0.0.0/8"]\n'
    config = _load(
        tmp_path,
        MINIMAL + text + "[limits.hooks]\neffects_per_event_max = 7\n",
        TREMULA__NODE__LABELS__RACK="1",
        TREMULA__HOOKS__WEBHOOKS='{ open_networks = ["127.0.0.0/8"] }',
        TREMULA__LIMITS__HOOKS__WAIT_MAX="900ms",
    )
    assert config.node.labels == {"zone": "a", "rack": "1"}
    rules, limits = config.hooks.webhooks, config.limits.hooks
    assert (rules.open_networks, rules.owner_networks) == (("127.0.0.0/8",), ("10.0.0.0/8",))
    assert (limits.effects_per_event_max, limits.wait_ms_max) == (7, 900)
    (problem,) = _problems(tmp_path, MINIMAL, TREMULA__NODE__NAME__X="1")
    assert problem.startswith("environment variable TREMULA__NODE__NAME__X")


def test_environment_problems_name_the_variable(tmp_path: Path) -> None:
    """A wrong override is reported with its variable and not with a line of the file."""
    problems = _problems(
        tmp_path,
        MINIMAL,
        TREMULA__RAFT__HEARTBEAT="5",
        TREMULA__LOG__LEVEL="loud",
        TREMULA__NODE="x",
    )
    variables = {problem.split(":")[0] for problem in problems}
    assert variables == {
        f"environment variable TREMULA__{name}"
        for name in ("RAFT__HEARTBEAT", "LOG__LEVEL", "NODE")
    }
    assert any("expected a duration" in problem for problem in problems)


@pytest.mark.parametrize("path", ['"/data"', "'/data'", "$HOME/data", " /data"])
def test_a_path_with_shell_syntax_is_refused(tmp_path: Path, path: str) -> None:
    """Quotes, variables and leading spaces would otherwise become part of a directory name."""
    (problem,) = _problems(tmp_path, MINIMAL, TREMULA__NODE__DATA_DIR=path)
    assert problem.startswith("environment variable TREMULA__NODE__DATA_DIR: node.data_dir: ")
    assert "write the path itself" in problem


def test_an_unknown_home_directory_is_reported(tmp_path: Path) -> None:
    """The error names the path if the user has no passwd entry, as is common in containers."""
    (problem,) = _problems(tmp_path, MINIMAL, TREMULA__NODE__DATA_DIR="~no-such-user/data")
    assert "unknown home directory in '~no-such-user/data'" in problem


def test_unreadable_files_are_explained(tmp_path: Path) -> None:
    """A missing file, invalid UTF-8 and invalid TOML are reported with a location, not a
    traceback."""
    with pytest.raises(ConfigError, match=r"none\.toml: cannot be read: No such file"):
        load(tmp_path / "none.toml", {})
    assert "node.toml:2" in _problems(tmp_path, '[node]\nname = = "a"\n')[0]
    (tmp_path / "binary.toml").write_bytes(b"\xff\x01")
    with pytest.raises(ConfigError, match=r"binary\.toml:1: is not UTF-8 text"):
        load(tmp_path / "binary.toml", {})


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_windows_encodings_are_accepted(tmp_path: Path, encoding: str) -> None:
    """Windows editors write a byte-order mark, and PowerShell writes UTF-16."""
    path = tmp_path / "node.toml"
    path.write_bytes('[node]\r\nname = "a"\r\ndata_dir = "Zoë"\r\n'.encode(encoding))
    assert load(path, {}).node.data_dir.name == "Zoë"


@pytest.mark.parametrize("text", ["x = " + "[" * 5_000, "x" + ".a" * 5_000 + " = 1"])
def test_a_file_that_is_nested_too_deeply_is_refused(tmp_path: Path, text: str) -> None:
    """Nesting beyond the parser's limit is a configuration error, so a reload survives it."""
    assert _problems(tmp_path, text) == ["node.toml: is nested too deeply"]
    assert "an array" in _problems(tmp_path, MINIMAL, TREMULA__CLUSTER__JOIN="[" * 5_000)[0]


def test_lines_of_every_form_of_toml() -> None:
    """Line numbers are correct for tables, dotted keys, arrays, inline tables and tricky
    strings."""
    text = '''\
# comment with [brackets] = 1
top = "a # not a comment" # yes
[a.b]
"quoted key" = \'\'\'
x = 1
[not.a.table]
\'\'\'
dotted.key = [ # comment ]
  1, "]",
  { in = 1, line = """two
quotes "" inside"""" },
]
[[list]]
x = 1
[[list]]
[list.sub]
y = 2
'''
    tomli.loads(text)
    lines = key_lines(text)
    assert {
        ("top",): 2,
        ("a", "b"): 3,
        ("a", "b", "quoted key"): 4,
        ("a", "b", "dotted", "key"): 8,
        ("a", "b", "dotted", "key", 1): 9,
        ("a", "b", "dotted", "key", 2, "line"): 10,
        ("list", 0, "x"): 14,
        ("list", 1): 15,
        ("list", 1, "sub", "y"): 17,
    }.items() <= lines.items()
    assert line_of(lines, ("list", 1, "sub", "missing", 3)) == 16
    assert line_of(lines, ("nowhere",)) is None


_SCALARS = st.one_of(
    st.integers(), st.booleans(), st.text(alphabet="ab\"'[]{}#=,.\\\n", max_size=8)
)


def _toml(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str):
        escaped = value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
        return f'"{escaped}"'
    if isinstance(value, list):
        return "[" + ",\n".join(_toml(element) for element in value) + "]"
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key} = {_toml(element)}" for key, element in value.items()) + "}"
    return str(value)


_NAMES = st.sampled_from(["a", "b", "c_d", "e-f"])
_VALUES = st.recursive(
    _SCALARS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(_NAMES, inner, max_size=3),
    max_leaves=6,
)


@pytest.mark.slow
@given(st.dictionaries(_NAMES, _VALUES), st.dictionaries(_NAMES, _VALUES, min_size=1))
def test_line_of_every_key_is_a_line_that_has_it(
    table: dict[str, object], element: dict[str, object]
) -> None:
    """For any file, each key's line contains the key, and no key of the file is left out."""
    text = "[t]\n" + "".join(f"{key} = {_toml(value)}\n" for key, value in table.items())
    text += "[[l]]\n" + "".join(f"{key} = {_toml(value)}\n" for key, value in element.items())
    parsed = tomli.loads(text)
    lines = key_lines(text)
    rows = text.splitlines()
    for path, line in lines.items():
        if isinstance(path[-1], str) and len(path) > 1:
            assert path[-1] in rows[line - 1]

    def check(path: tuple[str | int, ...], value: object) -> None:
        assert path in lines or not path or value == []
        if isinstance(value, dict):
            for key, inner in value.items():
                check((*path, key), inner)
        elif isinstance(value, list):
            for index, inner in enumerate(value):
                check((*path, index), inner)

    check(("t",), parsed["t"])
    check(("l", 0), parsed["l"][0])


def test_sections_of_the_models_and_of_the_result_agree() -> None:
    """No section is parsed and then left out of the result."""
    assert [*SECTIONS, "folder", "file", "included", "warnings", "stamps"] == [
        field.name for field in fields(NodeConfig)
    ]


@pytest.mark.slow
def test_no_key_is_accepted_and_then_ignored() -> None:
    """Every key of the file is read somewhere outside of where it is defined."""
    root = CONFIGS.parent
    definitions = (
        "cluster/core/config/models.py",
        "cluster/core/config/server_limits.py",
        "hooks/limits.py",
        "cluster/core/config/gateway_limits.py",
    )
    code = "".join(
        path.read_text()
        for folder in ("cluster", "hooks", "tremula")
        for path in (root / folder).rglob("*.py")
        if str(path.relative_to(root)) not in definitions
    )
    paths = [path for path in key_paths() if not path.startswith("hooks")]
    keys = {path.rpartition(".")[2] for path in paths}
    code = code.replace("_ms", "")  # the field of a duration has its unit
    assert [key for key in keys if not re.search(rf"""\.{key}\b|\["{key}"\]""", code)] == []


def test_durations_become_milliseconds(tmp_path: Path) -> None:
    """That holds in every section, and in the environment."""
    text = (
        f'{MINIMAL}[raft]\nheartbeat = "70ms"\n[limits.hooks]\ndrain_max = "1m"\n'
        '[[hooks.handlers]]\nname = "h"\npattern = "a.>"\ntype = "shell"\ncommand = "true"\n'
        'timeout = "7s"\n'
    )
    config = _load(tmp_path, text)
    assert config.raft.heartbeat_ms == 70
    assert config.limits.hooks.drain_ms_max == 60_000
    assert config.hooks.handlers[0].timeout_ms == 7_000
    assert _load(tmp_path, text, TREMULA__RAFT__HEARTBEAT="80ms").raft.heartbeat_ms == 80


def test_an_invalid_duration_is_reported_at_its_key(tmp_path: Path) -> None:
    """The error uses the key as written in the file, and gives the bounds as durations."""
    text = (
        f'{MINIMAL}[raft]\nheartbeat = 70\nelection_timeout_min = "1d"\n'
        '[[hooks.handlers]]\nname = "h"\npattern = "a.>"\ntype = "shell"\ncommand = "true"\n'
        'timeout = "7h"\nmax_attempts = 2\nretry_count = 1\n'
    )
    assert [problem.partition(": ")[2] for problem in sorted(_problems(tmp_path, text))] == [
        "hooks.handlers[0].timeout: expected a duration from 1ms to 30s",
        "hooks.handlers[0].max_attempts: cannot be combined with retry_count, which is the same"
        " setting",
        'raft.heartbeat: expected a duration such as "5s"',
        "raft.election_timeout_min: expected a duration from 20ms to 1m",
    ]


def test_a_file_includes_the_sections_of_another(tmp_path: Path) -> None:
    """Paths in an included file are relative to that file, and errors point to its lines."""
    folder = tmp_path / "shared"
    folder.mkdir()
    include = f'include = "shared/hooks.toml"\n{MINIMAL}'
    (folder / "hooks.toml").write_text('[hooks]\ndirectory = "hooks.d"\n')
    config = _load(tmp_path, include)
    assert (config.folder, config.included) == (folder, folder / "hooks.toml")
    assert config.hooks.directory == str(folder / "hooks.d")
    assert config.node.data_dir == tmp_path / "data"
    (folder / "hooks.toml").write_text('[hooks]\ndirectry = "hooks.d"\n')
    (problem,) = _problems(tmp_path, include)
    assert problem.startswith("shared/hooks.toml:2: hooks.directry: unknown key")
    (folder / "hooks.toml").write_text('[node]\nname = "b"\n')
    (problem,) = _problems(tmp_path, include)
    assert "node: is also defined in shared/hooks.toml" in problem
    (folder / "hooks.toml").unlink()
    (problem,) = _problems(tmp_path, include)
    assert problem == "node.toml:1: include: there is no file shared/hooks.toml"


def test_an_invalid_loop_before_the_sections_names_its_line(tmp_path: Path) -> None:
    """The key is validated as part of [hooks], but is written elsewhere."""
    (problem,) = _problems(tmp_path, f'loop = "uvloop"\n{MINIMAL}\n[hooks]\n')
    assert problem.startswith("node.toml:1: hooks.loop: expected one of")
