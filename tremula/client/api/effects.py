"""The effects of `tremula.effects`, raising what a client raises; programs know `tremula`."""

from collections.abc import Iterable, Sequence
from typing import Any

from tremula import effects
from tremula.client.api.requesting import raises_malformed
from tremula.effects import Effect

put = raises_malformed(effects.put)
delete = raises_malformed(effects.delete)
increment = raises_malformed(effects.increment)
publish = raises_malformed(effects.publish)
emit = raises_malformed(effects.emit)
respond = raises_malformed(effects.respond)
lease_id = raises_malformed(effects.lease_id)
items = raises_malformed(effects.items)
submit = raises_malformed(effects.submit)


@raises_malformed
def txn(
    compares: Iterable[Sequence[Any]],
    thens: Iterable[Effect | Sequence[Any]] = (),
    elses: Iterable[Effect | Sequence[Any]] = (),
) -> Effect:
    """See `tremula.effects.txn`."""
    return effects.txn(compares, thens, elses)
