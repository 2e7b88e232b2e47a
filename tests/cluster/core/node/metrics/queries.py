"""Find the queries of configs/monitoring, and ask Prometheus whether they can ever have data.

An alert on a healthy cluster returns nothing, just as a misspelled one does. So a query is first
*relaxed*: it keeps its selectors and joins, but no longer depends on the values of its series.
"""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

import yaml

from tests.harness.paths import ROOT
from tests.harness.servers.prometheus import InvalidQuery, Prometheus

FOLDER: Final = ROOT / "configs" / "monitoring"
RULE_FILES: Final = sorted(FOLDER.glob("*.y*ml"))

_STRING: Final = r""""(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'"""
_MATCHERS: Final = rf"""\{{(?:{_STRING}|[^}}"'])*\}}"""
_LABEL_LIST: Final = r"\b(?:by|without|on|ignoring|group_left|group_right)\s*\([^)]*\)"
_TOKEN: Final = re.compile(
    rf"{_STRING}|{_MATCHERS}|{_LABEL_LIST}|\boffset\s+\w+|(?:[=!<>]=|[<>])(?:\s*bool\b)?|[\w:]+|.",
    re.DOTALL,
)
_RELAXED: Final = {
    "unless": "and",  # an exception that never matches is a fault too
    "absent": "",
    "absent_over_time": "count_over_time",
    **{comparison: f"{comparison} bool " for comparison in ("==", "!=", "<", "<=", ">", ">=")},
}


class Query(NamedTuple):
    """A query, and the labels that its legend or its annotations show."""

    owner: str
    expression: str
    shown_labels: frozenset[str] = frozenset()


def shipped_queries() -> Iterator[Query]:
    """Yield the query of each rule, and of each panel and variable of a dashboard."""
    for file in RULE_FILES:
        for group in yaml.safe_load(file.read_text())["groups"]:
            for rule in group["rules"]:
                shown = re.findall(r"\$labels\.(\w+)", json.dumps(rule))
                name = rule.get("alert") or rule["record"]
                yield Query(f"rule {name}", rule["expr"], frozenset(shown))
    for file in sorted(FOLDER.glob("*.json")):
        yield from _dashboard_queries(json.loads(file.read_text()))


def _dashboard_queries(dashboard: Mapping[str, Any]) -> Iterator[Query]:
    variables = [each for each in dashboard["templating"]["list"] if each["type"] == "query"]
    values = {each["name"]: each["allValue"] for each in variables}
    for variable in variables:
        found = re.fullmatch(r"label_values\((.+), (\w+)\)", variable["query"]["query"])
        assert found, f"the variable {variable['name']} must use label_values(SELECTOR, LABEL)"
        yield Query(f"variable {variable['name']}", found[1], frozenset([found[2]]))
    for panel in _panels(dashboard):
        for target in panel.get("targets", ()):
            expression = target["expr"]
            for name, value in values.items():
                expression = expression.replace(f"${{{name}}}", value).replace(f"${name}", value)
            shown = re.findall(r"\{\{\s*(\w+)\s*\}\}", target.get("legendFormat", ""))
            yield Query(f"panel {panel['title']}", expression, frozenset(shown))


def _panels(parent: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    for panel in parent.get("panels", ()):
        yield panel
        yield from _panels(panel)  # a collapsed row contains its panels


async def problem_of(query: Query, prometheus: Prometheus) -> str | None:
    """Return why a query is invalid or has no data, or None."""
    tokens = _relaxed(query.expression)
    labels: set[str] = set()
    try:
        await prometheus.query(query.expression)
        for part in dict.fromkeys([*_named_series(tokens), *_operands(tokens)]):
            series = await prometheus.query(part)
            if all("value" in each and each["value"][1] == "NaN" for each in series):
                return f"no data for {part}"
            labels.update(*(each["metric"] for each in series))
        result = await prometheus.query("".join(tokens))
    except InvalidQuery as error:
        return f"invalid: {error}"
    if unknown := _listed_labels(tokens) - labels:
        return f"no series has the label {min(unknown)}"
    if unknown := query.shown_labels.difference(*(each["metric"] for each in result)):
        return f"the result has no label {min(unknown)}"
    return None


def _relaxed(expression: str) -> list[str]:
    """Return the tokens of the relaxed query. It has no `offset`, because the series are new."""
    tokens = _TOKEN.findall(expression)
    return [_RELAXED.get(each, each) for each in tokens if not re.match(r"offset\s", each)]


def _operands(tokens: list[str]) -> Iterator[str]:
    """Yield each argument, each expression in parentheses and each side of `or`, inner ones first.

    One side of `or` would hide that the other is empty.
    """
    starts = [0]
    for position, token in enumerate([*tokens, ")"]):
        if token == "(":
            starts.append(position + 1)
        elif token in (")", ",", "or"):
            operand = "".join(tokens[starts.pop() : position])
            if operand := re.sub(rf"^\s*{_LABEL_LIST}", "", operand).strip():
                yield operand
            if token != ")":
                starts.append(position + 1)


def _named_series(tokens: list[str]) -> Iterator[str]:
    """Yield a selector for each value that a matcher names, even to exclude it or among others."""
    for metric, token in zip(["", *tokens], tokens, strict=False):
        if not token.startswith("{"):
            continue
        name = metric if metric.isidentifier() else ""
        for label, operator, quoted in re.findall(rf"(\w+)\s*(=~|!~|!=|=)\s*({_STRING})", token):
            text = quoted[1:-1]
            is_list = "~" in operator and "(" not in text
            for value in filter(None, text.split("|") if is_list else [text]):
                yield f'{name}{{{label}{"=~" if "~" in operator else "="}"{value}"}}'


def _listed_labels(tokens: list[str]) -> set[str]:
    """Return the labels in clauses such as `by` and `on`, which accept unknown ones."""
    lists = [each.partition("(")[2] for each in tokens if re.fullmatch(_LABEL_LIST, each)]
    return set(re.findall(r"\w+", " ".join(lists)))
