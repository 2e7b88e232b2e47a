"""Tests for handler keys: valid values, invalid values and conflicting combinations."""

from collections.abc import Mapping
from dataclasses import fields
from typing import Any

import pytest

from hooks.conditions.condition import Condition, condition
from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.file_settings import Renderer
from hooks.configuration.handlers import parse_handler
from hooks.configuration.keys import KEYS
from hooks.configuration.tables import written_names
from hooks.configuration.terms import ExecutionMode, OnFailure, OrderBy, Rate, Scope
from hooks.configuration.webhook_settings import Form, Template
from hooks.limits import HookLimits
from tests.hooks.configuration.declarations import problems_of
from tests.hooks.workbench import write_event
from tremula.events.topics import Pattern
from tremula.runtime.api.delivery import TRIGGER_HEADER, TRIGGER_TOPIC, to_delivery

SHELL = {"name": "h", "pattern": "hooks.kv.*", "type": "shell", "command": "notify"}
PYTHON = {"name": "h", "pattern": "hooks.kv.*", "type": "in_process", "handler_id": "f"}
FILE = {"name": "h", "type": "file", "path": "/etc/hosts.d/cluster"}
WEBHOOK = {"name": "h", "pattern": "a", "type": "webhook", "url": "https://a.example"}
FORWARD = {"name": "h", "pattern": "a", "type": "forward", "target_cluster": "a:7470"}
MIRROR = {"name": "h", "type": "forward", "target_cluster": "a:7470", "keys": "shop/"}
WITH_TLS = {**FORWARD, "target_ca": "/a/ca", "target_certificate": "/a/c", "target_key": "/a/k"}
SUBMITS = {**SHELL, "execution_mode": "job"}
WORKS = {"name": "h", "type": "shell", "command": "send", "queue": "mail"}

FIELDS = written_names(KEYS)

# Key, valid value, parsed value, other keys that it needs. Every key must be listed.
GOOD: list[tuple[str, Any, Any, Mapping[str, Any]]] = [
    ("name", "a.b-c_1", "a.b-c_1", SHELL),
    ("execution_mode", "direct", ExecutionMode.DIRECT, SHELL),
    ("execution_mode", "job", ExecutionMode.JOB, SHELL),
    ("type", "shell", "shell", SHELL),
    ("version", 3, 3, SHELL),
    ("filter", 'event.key == "a"', 'event.key == "a"', SHELL),
    ("scope", "node", Scope.NODE, SHELL),
    ("scope", "leader", Scope.LEADER, SHELL),
    ("selector", {"b": "2", "a": "1"}, (("a", "1"), ("b", "2")), {**SHELL, "scope": "selector"}),
    ("partitions", 1, 1, SHELL),
    ("order_by", "handler", OrderBy.HANDLER, SHELL),
    ("start", "earliest", "earliest", SHELL),
    ("start", 7, 7, SHELL),
    ("priority", 0, 0, SHELL),
    ("after", "audit", ("audit",), SHELL),
    ("after", ["b", "a"], ("b", "a"), SHELL),
    ("concurrency", 1, 1, SHELL),
    ("rate", "10/s", Rate(10, 1_000), SHELL),
    ("rate", "5/h", Rate(5, 3_600_000), SHELL),
    ("rate", "360000000/h", Rate(360_000_000, 3_600_000), SHELL),
    ("rate_per_key", "100/m", Rate(100, 60_000), SHELL),
    ("debounce", "500ms", 500, SHELL),
    ("debounce_max", "900ms", 900, {**SHELL, "debounce": "500ms"}),
    ("throttle", "86400000ms", 86_400_000, SHELL),
    ("batch_max", 128, 128, SHELL),
    ("batch_wait", "50ms", 50, {**SHELL, "batch_max": 2}),
    ("timeout", "1ms", 1, SHELL),
    ("timeout", "43200000ms", 43_200_000, SUBMITS),
    ("timeout", "43199999ms", 43_199_999, WORKS),
    ("max_attempts", 1, 0, SHELL),
    ("retry_for", "60000ms", 60_000, SHELL),
    ("backoff_max", "5000ms", 5_000, SHELL),
    ("on_failure", "block", OnFailure.BLOCK, SHELL),
    ("breaker_failures", 5, 5, SHELL),
    ("breaker_open", "100ms", 100, {**SHELL, "breaker_failures": 5}),
    ("overlap", True, True, SHELL),
    ("max_hops", 40, 40, SHELL),
    ("report_executions", True, True, SHELL),
    ("queue", "exports", "exports", WORKS),
    ("queue", "imports", "imports", SUBMITS),
    ("job", "send.*", Pattern("send.*"), WORKS),
    ("job_priority", "critical", "critical", SUBMITS),
    ("renamed_from", "old", "old", SHELL),
    ("enabled", False, False, SHELL),
    ("required", True, True, SHELL),
    ("handler_id", "g", "g", PYTHON),
    ("url", "http://b.example:8080/x?y", "http://b.example:8080/x?y", WEBHOOK),
    ("secret_file", "/a/secret", "/a/secret", WEBHOOK),
    ("token_file", "/a/token", "/a/token", WEBHOOK),
    ("basic_auth_file", "/a/login", "/a/login", WEBHOOK),
    ("headers", {"X-Team": "a"}, (("X-Team", "a"),), WEBHOOK),
    ("target_cluster", "b:1,c:1", "b:1,c:1", FORWARD),
    ("target_topic", "eu.>", "eu.>", FORWARD),
    ("keys", "shop/", "shop/", MIRROR),
    ("on_reset", True, True, {"name": "h", "type": "shell", "command": "true", "keys": "a/"}),
    ("target_token_file", "/a/token", "/a/token", FORWARD),
    ("target_ca", "/b/ca", "/b/ca", WITH_TLS),
    ("target_certificate", "/b/c", "/b/c", WITH_TLS),
    ("target_key", "/b/k", "/b/k", WITH_TLS),
    ("form", "cloudevents", Form.CLOUDEVENTS, WEBHOOK),
    ("template", "slack", Template.SLACK, WEBHOOK),
    ("body_file", "/a/form.json", "/a/form.json", WEBHOOK),
    ("gateway_url", "https://c.example", "https://c.example", WEBHOOK),
    ("body_bytes_max", 20_000, 20_000, WEBHOOK),
    ("final_statuses", [410, 400, "4xx"], (400, 410, "4xx"), WEBHOOK),
    ("backoff", ["1s", "5m"], (1_000, 300_000), WEBHOOK),
    ("disable_after", "0ms", 0, WEBHOOK),
    ("disable_on_gone", True, True, WEBHOOK),
    ("breaker_open", "9ms", 9, WEBHOOK),  # webhooks have a breaker by default
    ("command", "a 'b c'", ("a", "b c"), SHELL),
    ("command", ["a", "b c"], ("a", "b c"), SHELL),
    ("shell", True, True, SHELL),
    ("keep_background", True, True, SHELL),
    ("working_dir", "/tmp", "/tmp", SHELL),
    ("env", ["PATH", "_x1"], ("PATH", "_x1"), SHELL),
    ("output_bytes_max", 0, 0, SHELL),
    ("final_exit_codes", [65, 64, 65], (64, 65), SHELL),
    ("cpu_seconds_max", 1, 1, SHELL),
    ("memory_bytes_max", 1 << 20, 1 << 20, SHELL),
    ("open_files_max", 8, 8, SHELL),
    ("file_bytes_max", 0, 0, SHELL),
    ("path", "/a/b", "/a/b", FILE),
    ("renderer", "file_sd", Renderer.FILE_SD, FILE),
    ("source", "targets/", "targets/", FILE),
    ("source", "members", "members", FILE),
    ("domain", "cluster.internal", "cluster.internal", FILE),
    ("port", 65_535, 65_535, {**FILE, "renderer": "file_sd"}),
    ("labels", {"b": "", "a": "x"}, (("a", "x"), ("b", "")), {**FILE, "renderer": "file_sd"}),
    ("template", "/a/b.j2", "/a/b.j2", FILE),
    ("check_command", "test -s {file}", ("sh", "-c", "test -s {file}"), FILE),
    ("reload_command", ["a", "b c"], ("a", "b c"), FILE),
    ("env", ["PATH"], ("PATH",), {**FILE, "reload_command": "a"}),
    ("block", True, True, FILE),
    ("overwrite", True, True, FILE),
    ("mode", 0o600, 0o600, FILE),
    ("mode", 0o755, 0o755, FILE),
    ("mode", "0660", 0o660, FILE),
    ("timeout", "600000ms", 600_000, FILE),
    ("mode", 0o444, 0o444, FILE),
]

# Key, invalid value, expected message, other keys.
BAD: list[tuple[str, Any, str, Mapping[str, Any]]] = [
    ("name", "", "name: expected 1 to 128 of the characters A-Z a-z 0-9 . _ -", SHELL),
    ("name", "a@b", "name: expected 1 to 128 of the characters A-Z a-z 0-9 . _ -", SHELL),
    ("execution_mode", "dircet", 'did you mean "direct"?', SHELL),
    ("type", "job", 'there is no type "job"; set execution_mode = "job" instead', PYTHON),
    ("version", 0, "version: expected an integer from 1", SHELL),
    ("version", "1", "version: expected an integer from 1", SHELL),
    ("filter", "", "filter: expected a non-empty string", SHELL),
    ("filter", 5, "filter: expected a non-empty string", SHELL),
    ("filter", "event.key ==", "filter: ", SHELL),
    ("scope", "nodes", 'did you mean "node"?', SHELL),
    (
        "selector",
        "zone",
        "selector: expected a table of strings, such as { name =",
        {**SHELL, "scope": "selector"},
    ),
    ("selector", {}, "expected at least one label", {**SHELL, "scope": "selector"}),
    (
        "selector",
        {"zone": 1},
        "selector: expected a table of strings, such as { name =",
        {**SHELL, "scope": "selector"},
    ),
    (
        "selector",
        {"a b": "c"},
        "selector: 'a b': expected 1 to 63 of the characters A-Z a-z",
        {**SHELL, "scope": "selector"},
    ),
    ("partitions", 12, "partitions: expected a power of two", SHELL),
    ("partitions", 0, "partitions: expected an integer from 1 to 256", SHELL),
    ("order_by", "keys", 'did you mean "key"?', SHELL),
    ("start", "earlest", 'did you mean "earliest"?', SHELL),
    ("start", True, 'start: expected "latest", "earliest" or a revision of at least', SHELL),
    ("priority", 1_001, "priority: expected an integer from 0 to 1000", SHELL),
    ("after", [], "after: expected a handler name or a non-empty array of names", SHELL),
    ("after", ["a", "a"], '"a" is listed twice', SHELL),
    ("after", ["a b"], "after: expected 1 to 128 of the characters A-Z a-z 0-9 . _ -", SHELL),
    ("after", [f"h{n}" for n in range(17)], "after: has 17 names; the limit is 16", SHELL),
    ("concurrency", 0, "concurrency: expected an integer from 1 to 256", SHELL),
    ("rate", "10", 'rate: expected a rate such as "10/s", "100/m" or "5/h"', SHELL),
    ("rate", 10, 'rate: expected a rate such as "10/s", "100/m" or "5/h"', SHELL),
    ("rate", "0/s", 'expected a rate such as "10/s", "100/m" or "5/h"', SHELL),
    (
        "rate",
        "100001/s",
        "rate: expected at most 100000 starts per second; more",
        SHELL,
    ),
    (
        "rate_per_key",
        "99999999999/h",
        "expected at most 100000 starts per second; more would limit",
        SHELL,
    ),
    (
        "rate_per_key",
        "1/0s",
        'rate_per_key: expected a rate such as "10/s", "100/m" or',
        SHELL,
    ),
    ("debounce", 500, 'debounce: expected a duration such as "5s"', SHELL),
    (
        "debounce_max",
        "2d",
        "debounce_max: expected a duration from 0ms to 1d",
        {**SHELL, "debounce": "1ms"},
    ),
    ("throttle", "1d1ms", "throttle: expected a duration from 0ms to 1d", SHELL),
    ("batch_max", 129, "batch_max: expected an integer from 1 to 128", SHELL),
    (
        "batch_wait",
        1.5,
        "batch_wait: expected a duration",
        {**SHELL, "batch_max": 2},
    ),
    ("timeout", "0s", "timeout: expected a duration from 1ms to 30s", SHELL),
    ("timeout", "12h1ms", "timeout: expected a duration from 1ms to 12h", WORKS),
    ("backoff_max", "0s", "backoff_max: expected a duration from 1ms", SHELL),
    ("retry_for", "0s", "retry_for: expected a duration from 1ms to 30d", SHELL),
    ("max_attempts", 12, "max_attempts: expected an integer from 1 to 11", SHELL),
    ("on_failure", "dead-letter", 'did you mean "dead_letter"?', SHELL),
    ("breaker_failures", 1_001, "breaker_failures: expected an integer from 0 to 1000", SHELL),
    (
        "breaker_open",
        "0s",
        "breaker_open: expected a duration from 1ms to 1d",
        {**SHELL, "breaker_failures": 1},
    ),
    ("on_reset", True, "on_reset: only a hook on keys can have it", SHELL),
    ("overlap", "yes", "overlap: expected true or false", SHELL),
    ("max_hops", 15, "max_hops: expected an integer from 16 to 10000", SHELL),
    ("report_executions", "all", "report_executions: expected true or false", SHELL),
    ("queue", "a b", "queue: no whitespace", SUBMITS),
    ("job", "send..x", "job: segment 2 is empty", WORKS),
    ("job", "hooks.kv.*", 'job: the prefix "hooks." is reserved for the cluster', WORKS),
    ("renamed_from", 7, "renamed_from: expected", SHELL),
    ("job_priority", "hihg", 'did you mean "high"?', SUBMITS),
    ("enabled", 1, "enabled: expected true or false", SHELL),
    ("required", "yes", "required: expected true or false", SHELL),
    ("handler_id", "", "handler_id: expected a non-empty string", PYTHON),
    ("command", ["a", 1], "command: every argument must be a string without NUL", SHELL),
    ("shell", "sh", "shell: expected true or false", SHELL),
    ("keep_background", "yes", "expected true or false", SHELL),
    ("working_dir", "", "working_dir: expected a non-empty string", SHELL),
    ("env", "PATH", "env: expected an array of environment variable names", SHELL),
    ("env", [f"A{n}" for n in range(101)], "env: has 101 names; the limit is 100", SHELL),
    (
        "output_bytes_max",
        2**20 + 1,
        "output_bytes_max: expected an integer from 0 to 1048576",
        SHELL,
    ),
    ("final_exit_codes", [0], "final_exit_codes: expected an array of exit codes from 1 to", SHELL),
    ("final_exit_codes", 64, "final_exit_codes: expected an array of exit codes from 1 to", SHELL),
    ("cpu_seconds_max", 0, "cpu_seconds_max: expected an integer from 1 to 86400", SHELL),
    ("memory_bytes_max", 1, "memory_bytes_max: expected an integer from 1048576", SHELL),
    ("open_files_max", 3, "open_files_max: expected an integer from 8 to 1048576", SHELL),
    ("file_bytes_max", -1, "file_bytes_max: expected an integer from 0", SHELL),
    ("path", "/etc/", "path: expected the path of a file, not of a directory", FILE),
    ("renderer", "host", 'did you mean "hosts"?', FILE),
    ("source", "member", 'did you mean "members"?', FILE),
    ("source", "k" * 1025, "source: has 1,025 bytes; the limit is 1,024", FILE),
    ("domain", "a..b", 'domain: expected a domain name such as "cluster.internal"', FILE),
    ("domain", ".a", 'domain: expected a domain name such as "cluster.internal"', FILE),
    ("port", 0, "port: expected an integer from 1 to 65535", {**FILE, "renderer": "file_sd"}),
    (
        "labels",
        {"a-b": "x"},
        "invalid label name 'a-b': use A-Z a-z 0-9 _, and no digit",
        {**FILE, "renderer": "file_sd"},
    ),
    (
        "labels",
        {"a": 1},
        'labels: expected a table of strings, such as { name = "value"',
        {**FILE, "renderer": "file_sd"},
    ),
    ("url", "b.example", "expected a URL such as https://example.com/hook", WEBHOOK),
    ("secret_file", 7, "expected a non-empty string", WEBHOOK),
    ("token_file", "", "expected a non-empty string", WEBHOOK),
    (
        "basic_auth_file",
        "/a/login",
        "token_file already sets the Authorization header",
        {**WEBHOOK, "token_file": "/a/token"},
    ),
    (
        "token_file",
        "/a/token",
        "headers already sets the Authorization header",
        {**WEBHOOK, "headers": {"authorization": "Custom a"}},
    ),
    ("backoff", ["1s"] * 101, "at most 100 pauses, each of at most 7d", WEBHOOK),
    ("backoff", ["8d"], "at most 100 pauses, each of at most 7d", WEBHOOK),
    ("headers", {"Host": "a"}, "Host is set by the node", WEBHOOK),
    ("target_cluster", "", "expected a non-empty string", FORWARD),
    ("target_topic", "hooks.a", 'the prefix "hooks." is reserved for the cluster', FORWARD),
    ("target_topic", "eu.>", "cannot be combined with keys", MIRROR),
    ("keys", "k" * 1025, "keys: has 1,025 bytes; the limit is 1,024", MIRROR),
    ("target_token_file", 7, "expected a non-empty string", FORWARD),
    ("target_ca", 7, "expected a non-empty string", FORWARD),
    ("target_certificate", 7, "expected a non-empty string", FORWARD),
    ("target_key", 7, "expected a non-empty string", FORWARD),
    ("form", "xml", 'expected one of "standard", "cloudevents",', WEBHOOK),
    ("template", "slak", 'expected one of "slack", "teams", "pagerduty"', WEBHOOK),
    (
        "body_file",
        "/a",
        "cannot be combined with template: both define the body",
        {**WEBHOOK, "template": "slack"},
    ),
    ("gateway_url", "c.example", "expected a URL such as https://example.com/hook", WEBHOOK),
    ("body_bytes_max", 0, "expected an integer from 1 to 8388608", WEBHOOK),
    (
        "final_statuses",
        [99],
        "expected an array of statuses from 300 to 599, or classes such",
        WEBHOOK,
    ),
    ("backoff", [5], 'expected an array of durations, such as ["5s", "5m"]', WEBHOOK),
    ("disable_after", "366d", "expected a duration from 0ms to 365d", WEBHOOK),
    ("disable_on_gone", 410, "expected true or false", WEBHOOK),
    ("mode", 644, "mode: expected permissions such as 0o644 or 0o600: only the", FILE),
    ("mode", 400, "mode: expected permissions such as 0o644 or 0o600: only the", FILE),
    ("mode", 0o666, "mode: expected permissions such as 0o644 or 0o600: only the", FILE),
    ("mode", True, "mode: expected permissions such as 0o644 or 0o600: only the", FILE),
    ("template", "", "expected a non-empty string", FILE),
    ("source", "a/", "cannot be combined with template", {**FILE, "template": "a.j2"}),
    ("filter", "true", "requires pattern", {**FILE, "template": "a.j2"}),
    ("check_command", "nginx -t", "must contain {file}", FILE),
    ("reload_command", " ", "expected a string or a non-empty array of strings", FILE),
    ("env", ["PATH"], "has no effect without check_command or reload_command", FILE),
    ("block", 1, "true or false", FILE),
    ("overwrite", "yes", "true or false", FILE),
]

CONTRADICTIONS: list[tuple[Mapping[str, Any], str]] = [
    (
        {**SHELL, "order_by": "handler", "partitions": 4},
        'partitions: must be 1: order_by = "handler" runs events one at',
    ),
    (
        {**SHELL, "order_by": "handler", "concurrency": 2},
        'concurrency: must be 1: order_by = "handler" runs events one',
    ),
    (
        {**SHELL, "debounce": "5ms", "throttle": "5ms"},
        "throttle: cannot be combined with debounce",
    ),
    (
        {**SHELL, "debounce": "5ms", "batch_max": 2},
        "debounce: cannot be combined with batch_max: it keeps only",
    ),
    (
        {**SHELL, "throttle": "5ms", "batch_max": 2},
        "throttle: cannot be combined with batch_max: it keeps only",
    ),
    ({**SHELL, "debounce_max": "5ms"}, "debounce_max: has no effect without debounce"),
    ({**SHELL, "debounce": "5ms", "debounce_max": "4ms"}, "must not be below debounce (5 ms)"),
    ({**SHELL, "batch_wait": "5ms"}, "batch_wait: has no effect unless batch_max is above 1"),
    ({**SHELL, "breaker_open": "5ms"}, "breaker_open: has no effect without breaker_failures"),
    (
        {**SHELL, "pattern": "hooks.hook.*", "report_executions": True},
        "report_executions: has no effect for events below hooks.hook.",
    ),
    ({**SHELL, "scope": "selector"}, 'selector: is required for scope = "selector"'),
    ({**SHELL, "selector": {"a": "b"}}, 'selector: requires scope = "selector"'),
    ({**SHELL, "scope": "node", "selector": {"a": "b"}}, 'requires scope = "selector"'),
    ({**SHELL, "after": "h"}, "after: a handler cannot wait for itself"),
    ({**SHELL, "after": ["a", "h"]}, "after: a handler cannot wait for itself"),
    ({**SHELL, "job_priority": "high"}, 'job_priority: requires execution_mode = "job"'),
    ({**SHELL, "job": "x"}, "job: has no effect without queue"),
    ({**SHELL, "queue": "mail"}, "pattern: has no effect with queue: the handler receives jobs,"),
    ({**WORKS, "max_attempts": 2}, "max_attempts: has no effect with queue: the handler receives"),
    ({**WORKS, "scope": "node"}, 'scope: must be "cluster" or "selector": a job runs on any one'),
    ({**WORKS, "name": "a..b"}, 'name: "a..b" is also the job name, so it must be a valid user'),
    ({**SUBMITS, "name": "hooks.x"}, 'name: "hooks.x" is also the job name, so it must be a valid'),
    (
        {**SUBMITS, "pattern": "hooks.job.dead"},
        "pattern: job events cannot become jobs: that would loop",
    ),
    ({**SUBMITS, "job": "x"}, "job: cannot be set: jobs made from events have the handler's"),
    (
        {**SUBMITS, "on_failure": "skip"},
        "on_failure: has no effect in job mode: each event is its own",
    ),
    ({**FILE, "queue": "mail"}, "type: a file handler runs on every node, so it cannot run in a"),
    ({**SHELL, "path": "/x"}, 'path: requires type = "file"'),
    ({**PYTHON, "final_exit_codes": [1]}, 'requires type = "shell"'),
    ({**PYTHON, "mode": 0o600}, 'mode: requires type = "file"'),
    ({**FILE, "command": "x"}, 'command: requires type = "shell"'),
    ({**FILE, "handler_id": "x"}, 'handler_id: requires type = "in_process"'),
    ({**FILE, "scope": "cluster"}, 'scope: must be "node": every node renders the file'),
    ({**FILE, "order_by": "key"}, 'order_by: must be "handler": all events update the same file'),
    ({**FILE, "partitions": 2}, 'partitions: must be 1: order_by = "handler" runs events one at'),
    ({**FILE, "port": 1}, 'port: requires renderer = "file_sd"'),
    ({**FILE, "labels": {"a": "b"}}, 'labels: requires renderer = "file_sd"'),
    ({**FILE, "renderer": "file_sd", "domain": "a"}, 'domain: requires renderer = "hosts"'),
    ({**FILE, "renderer": "file_sd", "block": True}, 'block: requires renderer = "hosts"'),
    (
        {**FILE, "block": True, "overwrite": True},
        "overwrite: cannot be combined with block, which keeps other",
    ),
    ({"name": "h", "type": "file"}, 'path: is required for type = "file"'),
    ({"type": "shell", "pattern": ">", "command": "x"}, "name: is required"),
    ({"name": "h", "type": "shell", "command": "x"}, "pattern: is required"),
    ({"name": "h", "pattern": ">"}, "type: is required"),
]


def defaults() -> dict[str, object]:
    """Return the default of every key, both common and type-specific."""
    classes = (HandlerDefinition, *(kind.settings for kind in HandlerType))
    found = {field.name: field.default for each in classes for field in fields(each)}
    del found["settings"], found["defined_in"], found["has_namesake"], found["runs_on"]
    del found["key_prefixes"], found["after_workers"], found["job_defaults"], found["job_schedules"]
    del found["functions"], found["has_own_concurrency"], found["async_concurrency"]
    del found["job_former_address"], found["holds_keys"], found["is_webhook"]
    return found


def parsed(table: Mapping[str, Any]) -> HandlerDefinition:
    definition, problems = parse_handler(table)
    assert definition is not None, problems
    return definition


@pytest.mark.parametrize(("key", "value", "expected", "others"), GOOD)
def test_valid_values_are_accepted(
    key: str, value: Any, expected: Any, others: Mapping[str, Any]
) -> None:
    """The definition holds the parsed form of the value."""
    definition = parsed({**others, key: value})
    field = FIELDS[key]
    is_own = field in definition.type.settings.declared_keys()
    assert getattr(definition.settings if is_own else definition, field) == expected


@pytest.mark.parametrize(("key", "value", "expected", "others"), BAD)
def test_invalid_values_are_refused(
    key: str, value: Any, expected: str, others: Mapping[str, Any]
) -> None:
    """There is exactly one problem, which names the key and what it accepts."""
    (problem,) = problems_of({**others, key: value})
    assert expected in problem
    assert problem.startswith(f"{key}: ")


@pytest.mark.parametrize(("table", "expected"), CONTRADICTIONS)
def test_keys_that_contradict_each_other_are_refused(
    table: Mapping[str, Any], expected: str
) -> None:
    """No key is silently ignored, and each conflict is reported once."""
    (problem,) = problems_of(table)
    assert expected in problem


def test_every_key_is_tried_and_every_field_has_a_key() -> None:
    """Every key has a valid and an invalid case above, and every field can be set by a key."""
    assert {key for key, *_ in GOOD} | {"pattern"} == set(FIELDS)
    assert {key for key, *_ in BAD} | {"pattern"} == set(FIELDS)
    assert defaults().keys() == set(KEYS)


@pytest.mark.parametrize("key", [key for key in FIELDS if len(key) > 4])
def test_a_misspelt_key_is_recognized(key: str) -> None:
    """Swapping two letters still suggests the intended key."""
    misspelt = key[:2] + key[3] + key[2] + key[4:]
    wrong = misspelt if misspelt != key else key + "x"
    (problem,) = problems_of({**SHELL, wrong: 1})
    assert f'{wrong}: unknown key (did you mean "{key}"?)' in problem


def test_a_generated_filter_is_defined_for_every_event() -> None:
    """The filter must not fail, even for a triggered event without a key."""
    keys = parsed({**FILE, "source": "targets/"})
    assert keys.filter is not None
    compiled = condition(keys.filter)
    assert isinstance(compiled, Condition)
    for key, expected in (("targets/a", True), ("other", False), ("", False), (None, False)):
        data = (b"{}", "application/json", {TRIGGER_HEADER: "hooks.kv.write_committed"})
        triggered = to_delivery(
            write_event(7, "k", topic=TRIGGER_TOPIC, data=data)._replace(key=key)
        )
        assert compiled.decide(triggered) is expected


def test_a_total_order_has_one_partition() -> None:
    """Ordering by handler implies one partition, which is also the default for scope `leader`."""
    assert parsed({**SHELL, "order_by": "handler"}).partitions == 1
    assert parsed({**SHELL, "scope": "leader"}).partitions == 1
    assert parsed({**SHELL, "scope": "leader", "partitions": 4}).partitions == 4
    assert parsed(SHELL).partitions == 16


def test_a_file_handler_derives_its_defaults() -> None:
    """A name, a path and a type suffice. The pattern and filter follow from the source."""
    members = parsed(FILE)
    assert (members.scope, members.order_by, members.partitions) == (Scope.NODE, "handler", 1)
    assert (members.pattern.text, members.filter) == ("hooks.cluster.>", None)
    assert members.debounce_ms == 200
    keys = parsed({**FILE, "source": 'tar"gets/', "debounce": "7ms"})
    assert keys.pattern.text == "hooks.kv.*"
    assert keys.filter == 'event.key != null && event.key.startsWith("tar\\"gets/")'
    assert keys.debounce_ms == 7
    chosen = parsed({**FILE, "source": "a/", "pattern": "hooks.kv.write_committed"})
    assert (chosen.pattern.text, chosen.filter) == ("hooks.kv.write_committed", None)
    throttled = parsed({**FILE, "throttle": "50ms"})
    assert (throttled.throttle_ms, throttled.debounce_ms) == (50, 0)


def test_bounds_are_those_of_the_node() -> None:
    """The accepted ranges depend on the node's limits."""
    limits = HookLimits(retry_count_max=20, labels_max=1)
    definition, problems = parse_handler({**SHELL, "max_attempts": 21}, limits=limits)
    assert definition is not None, problems
    selector = {**SHELL, "scope": "selector", "selector": {"a": "1", "b": "2"}}
    _, problems = parse_handler(selector, limits=limits)
    assert [problem.message for problem in problems] == ["has 2 labels; the limit is 1"]


@pytest.mark.parametrize(
    "table",
    [{**others, key: value} for key, value, _, others in GOOD],
    ids=[f"{key}={value}" for key, value, _, _ in GOOD],
)
def test_a_policy_survives_its_registration(table: Mapping[str, Any]) -> None:
    """A definition round-trips through the policy that the cluster stores."""
    definition = parsed(table)
    assert definition.with_policy(definition.policy()) == definition
    assert HandlerDefinition.from_policy(definition.policy()).policy() == definition.policy()
