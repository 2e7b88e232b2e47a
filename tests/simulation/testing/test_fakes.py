"""A test's mocks, patches and classes work on simulated nodes. This is also the hook module."""

import asyncio
from enum import Enum
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from simulation.testing import Cluster, SimulatedCluster
from tremula import JobContext, job, put
from tremula.testing import FakeCluster


class Declined(Exception):
    def __init__(self, reason: str) -> None:
        super().__init__(f"declined: {reason}")


class Card(Enum):
    DEBIT = 1


class Route(Enum):
    BANK = 1

    async def charge(self, card: Card) -> str:
        return await bank(card)  # the node's `bank`, so the node needs its own class


CARDS = [Card.DEBIT]


async def bank(card: Card) -> str:
    raise AssertionError("the real bank was called")


@job("shop", max_attempts=1)
async def pay(job: JobContext) -> str:
    await asyncio.gather(job.client.put("paying", ""))
    try:
        return await Route.BANK.charge(CARDS[0])
    except Declined as error:
        return str(error)


def result_with(**outside: object) -> Any:
    async def scenario(cluster: Cluster) -> Any:
        async with cluster.client() as client:
            return await (await client.submit(pay)).wait()

    return SimulatedCluster(0).run(scenario, hooks=[__name__], nodes=1, outside=outside)


async def approve(card: Card) -> str:
    return "paid"


def test_a_mock_shares_exceptions_and_enums_with_the_nodes() -> None:
    """An enum member that the module stored on import is shared too."""
    fake = AsyncMock(side_effect=Declined("empty"))
    assert result_with(bank=fake) == "declined: empty"
    fake.assert_awaited_once_with(Card.DEBIT)


@pytest.mark.parametrize(
    "how", [{"new": approve}, {"return_value": "paid"}, {"return_value": "paid", "autospec": True}]
)
def test_a_patch_reaches_the_nodes(how: dict[str, Any]) -> None:
    """They would otherwise call the real service."""
    with patch(f"{__name__}.bank", **how):
        assert result_with() == "paid"


def test_a_fake_cluster_takes_only_the_real_clients(fake_cluster: FakeCluster) -> None:
    """A project may open one for every test."""
    assert result_with(bank=approve) == "paid"
    fake_cluster.client.put("real", "")
    assert fake_cluster.effects() == [put("real", "")]
