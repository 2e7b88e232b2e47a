"""A node's copy of a module has the test's value classes and patches. This module is copied."""

import sys
from dataclasses import dataclass, field
from functools import cache
from importlib.util import module_from_spec
from typing import Any, ClassVar, NamedTuple
from unittest.mock import patch

import pytest
from pydantic import BaseModel, Field

from simulation.testing.module_copies import execute_copy


class Item(NamedTuple):
    name: str


@dataclass(frozen=True, slots=True)
class Order:
    items: list[Item] = field(default_factory=list)

    @property
    def size(self) -> int:
        return len(self.items)


class Receipt(BaseModel):
    cents: int = Field(default=0, ge=0)


@dataclass
class Declined(Exception):
    reason: str


@dataclass
class Ledger:
    charged: ClassVar[set[str]] = set()


@dataclass
class Account:
    ledger: Ledger


@dataclass
class Prices:
    @staticmethod
    @cache
    def current() -> list[int]:
        return []


@dataclass
class Payment:
    def make(self) -> str:
        return bank.charge()


class Bank:
    def charge(self) -> str:
        return "real"


bank = Bank()


def copy_module() -> Any:
    copy = module_from_spec(__spec__)
    execute_copy(copy, sys.modules[__name__], ())
    return copy


def test_records_equal_those_of_the_test() -> None:
    """A fake can compare its arguments, and a handler can check the type of a fake's result."""
    copy = copy_module()
    for each in (Item, Order, Receipt, Declined):
        assert getattr(copy, each.__name__) is each
    assert Order().size == 0


def test_a_class_that_can_reach_state_is_copied() -> None:
    """That state must die with its node."""
    copy = copy_module()
    for each in (Ledger, Account, Prices, Payment, Bank):
        assert getattr(copy, each.__name__) is not each


@pytest.mark.parametrize("target", [Bank, bank])
@pytest.mark.parametrize(
    "how",
    [
        {"new": lambda *_: "fake"},
        {"return_value": "fake"},
        {"return_value": "fake", "autospec": True},
    ],
)
def test_a_patched_method_reaches_the_copy(target: object, how: dict[str, Any]) -> None:
    """The node would otherwise call the real service."""
    with patch.object(target, "charge", **how):
        assert copy_module().Payment().make() == "fake"
    assert copy_module().Payment().make() == "real"
