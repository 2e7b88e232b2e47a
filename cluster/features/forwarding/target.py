"""Write forwarded events and key changes to the target cluster.

A *step* (plan.py) is one transaction there. It also updates the key that stores the handler's
*position*, and applies only if that key is unchanged. So no step is applied twice. If the target
finds a step too large, the remaining items are planned again in steps of half that size.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from cluster.features.forwarding import plan
from cluster.features.forwarding.plan import ForwardedEvent, ForwardPosition, TargetTransaction
from tremula.client import TrioClient
from tremula.client.api.results import Decided
from tremula.effects import Effect, compare, put, txn
from tremula.errors import LimitExceeded, TremulaError
from tremula.runtime.api.context import Log
from tremula.runtime.api.exceptions import TryAgain


class TargetCluster:
    """The target cluster, and one handler's position in it."""

    def __init__(self, client: TrioClient, name: str, position: ForwardPosition, log: Log) -> None:
        self.client = client
        self.position = position
        self._name = name
        self._log = log

    async def apply_items(self, items: Iterable[ForwardedEvent]) -> None:
        """Apply the items to the target, advancing the position with each transaction."""
        items = list(items)
        steps = plan.plan_steps(items)
        with retry_target_errors():
            while steps:
                step = steps.pop(0)
                try:
                    await self._commit(step, ForwardPosition(step.done))
                except TremulaError as error:
                    if error.code != LimitExceeded.kind or len(step.effects) == 1:
                        raise
                    rest = [item for item in items if item.revision > self.position.done]
                    steps = plan.plan_steps(rest, len(step.effects) // 2)

    async def commit_step(self, step: TargetTransaction, position: ForwardPosition) -> None:
        """Commit a step with its new position, unless another writer has moved the position."""
        with retry_target_errors():
            await self._commit(step, position)

    async def _commit(self, step: TargetTransaction, position: ForwardPosition) -> None:
        unchanged = [compare(self._name, "mod_revision", "=", self.position.revision)]
        result = await self._send(step, unchanged, [*step.effects, put(self._name, position.text)])
        if not result.succeeded:
            raise RuntimeError(f"{self._name} has changed meanwhile: another node forwards as well")
        self.position = position._replace(revision=result.results[-1])
        if step.is_partial:
            self._log.warning(
                "changes that were committed together exceed one transaction of the other cluster,"
                " so its readers may see a part of them",
                split_after=step.done,
            )

    async def _send(
        self, step: TargetTransaction, compares: Sequence[Any], then: list[Effect]
    ) -> Decided:
        client = self.client.with_meta(causation_id=step.cause)
        if any(step.traceparents):
            arguments = [*txn(compares, then).arguments, [*step.traceparents, None]]
            return Decided(*await client.request("txn", arguments))
        return await client.txn(compares, then)


@contextmanager
def retry_target_errors() -> Iterator[None]:
    """Convert errors from the target cluster to TryAgain, since they are not bugs here."""
    try:
        yield
    except TremulaError as error:
        raise TryAgain(f"the other cluster: {error}") from error
