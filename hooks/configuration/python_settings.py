"""Settings of `in_process` handlers: Python functions that run in the node's handler host."""

from dataclasses import dataclass
from typing import Any, ClassVar, Final

from hooks.configuration.backoff_settings import BackoffSettings
from hooks.configuration.parsers import string
from hooks.configuration.tables import setting
from hooks.configuration.type_settings import has_one_partition

# Each attempt is a round trip to the handler host, so a low concurrency would limit throughput.
_CONCURRENCY: Final = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class PythonSettings(BackoffSettings):
    """The handler calls a Python function. `concurrency` defaults to 64, unless `order_by` is
    `"handler"` or `scope` is `"leader"`."""

    required_key: ClassVar = "handler_id"

    handler_id: str | None = setting(
        string, None, "The name under which `@hook` registered the function."
    )

    @classmethod
    def add_defaults(cls, values: dict[str, Any]) -> None:
        if not has_one_partition(values):
            values.setdefault("concurrency", _CONCURRENCY)
