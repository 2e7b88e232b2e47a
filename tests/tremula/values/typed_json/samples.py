"""Sample types and values, and their round trip through JSON."""

import json
from datetime import datetime
from enum import Enum, StrEnum
from typing import Any, TypeVar
from zoneinfo import ZoneInfo

import pydantic

from tremula.values.typed_json import decode, encode_as

T = TypeVar("T")
Color = Enum("Color", "RED")
Size = StrEnum("Size", "BIG")
PARIS = ZoneInfo("Europe/Paris")
REPEATED = datetime(2027, 10, 31, 2, 30, tzinfo=PARIS)  # the clocks go back at 3:00


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


def store_and_restore(value: Any, hint: Any) -> Any:
    return decode(json.loads(json.dumps(encode_as(value, hint), allow_nan=False)), hint)
