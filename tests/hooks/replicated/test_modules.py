"""A module that never had a hook's name cannot take it while its workers are down."""

from typing import Any

import pytest

from hooks.configuration.definition import HandlerDefinition, HandlerType
from tests.harness.entries import Driver
from tremula.events.topics import Pattern


@pytest.mark.parametrize("first_format", [16, 17])
def test_only_a_former_module_rolls_back(first_format: int) -> None:
    """That also holds for a hook that was deployed before the upgrade."""
    driver = Driver(version=first_format)

    def deploy(module: str, version: int = 1, *, is_rollback: bool = False) -> Any:
        policy = HandlerDefinition(
            name="on_order", pattern=Pattern("orders"), type=HandlerType.IN_PROCESS, partitions=1
        ).policy() | {"defined_in": module, "version": version}
        return driver.do("hook.deploy", "a", policy, True, [], False, is_rollback, actor="team")

    assert deploy("billing") is True
    driver.version = 17
    assert deploy("mailer", is_rollback=True) is False
    assert deploy("invoices", 2) is True
    assert deploy("mailer", is_rollback=True) is False
    assert deploy("billing", is_rollback=True) is True
