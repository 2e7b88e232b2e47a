"""The `[limits]` section. Its keys are the fields of the limit dataclasses of other components."""

import re
import traceback
from dataclasses import dataclass, fields
from typing import Any

from cluster.core.config.gateway_limits import GatewayLimits
from cluster.core.config.server_limits import ServerLimits
from hooks.configuration.parsers import expected, integer
from hooks.configuration.spellings import without_unit
from hooks.configuration.tables import ConfigKey, Parser, TableReader, parser, setting, table
from hooks.limits import HookLimits


@parser("number")
def _seconds(value: object, reader: TableReader) -> float:
    if not isinstance(value, int | float) or isinstance(value, bool) or not value >= 0:
        raise ValueError(expected("a number of at least 0", value))
    try:
        return float(value)
    except OverflowError:
        raise ValueError("is too large") from None


def _limits_table(limits: type[Any]) -> Parser:
    def build(**values: object) -> object:
        try:
            return limits(**values)
        except AssertionError as error:
            raise ValueError(f"must hold: {violated_assertion(error)}") from None

    keys = {
        each.name: ConfigKey(
            _seconds if isinstance(each.default, float) else integer(0, None),
            each.metadata.get("description", ""),
            each.default,
        )
        for each in fields(limits)
    }
    return table(build, keys)


def violated_assertion(error: AssertionError) -> str:
    """Return the source text of the assertion that a combination of limits violates."""
    line = (traceback.extract_tb(error.__traceback__)[-1].line or "").removeprefix("assert ")
    relation = line.replace("self.", "").partition(', "')[0].strip(" (,")
    written = re.sub(r"\b[a-z_]+\b", lambda field: without_unit(field[0]), relation)
    if written != relation:
        relation = f"{written}, in milliseconds"
    return f"{relation} ({error})" if str(error) else relation


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeLimits:
    """The configurable limits of a node."""

    client: ServerLimits = setting(
        _limits_table(ServerLimits), ServerLimits(), "Limits of the client port."
    )
    gateway: GatewayLimits = setting(
        _limits_table(GatewayLimits),
        GatewayLimits(),
        "Limits of the gateway. A caller is a token, or an IP address if there is no token.",
    )
    hooks: HookLimits = setting(
        _limits_table(HookLimits), HookLimits(), "Limits of the handlers on this node."
    )
