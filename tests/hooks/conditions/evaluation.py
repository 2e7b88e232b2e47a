"""Evaluate a condition against a sample write."""

import json
from typing import Any

from hooks.conditions.condition import Condition, ConditionFailed
from tests.hooks.workbench import write_event
from tremula.runtime.api.delivery import Delivery, to_delivery

ORDER = {"total": 120, "main": "b", "items": [{"sku": "a", "n": 1}, {"sku": "b", "n": 2}]}


def written(value: object = ORDER, key: str = "orders/1", **fields: Any) -> Delivery:
    """Return the delivery of a write of `value`, which is encoded as JSON unless it is bytes."""
    stored = value if isinstance(value, bytes) else json.dumps(value).encode()
    return to_delivery(write_event(7, key, stored, **fields))


def evaluate_condition(text: str, delivery: Delivery | None = None) -> bool | str:
    """Evaluate a condition, and return its result or its error message."""
    result = Condition(text).decide(delivery or written())
    return result.text if isinstance(result, ConditionFailed) else result
