"""The effects of `tremula.effects`, raising what a client raises; programs know `tremula`."""

from tremula import effects
from tremula.client.api.requesting import raises_malformed

put = raises_malformed(effects.put)
delete = raises_malformed(effects.delete)
increment = raises_malformed(effects.increment)
publish = raises_malformed(effects.publish)
emit = raises_malformed(effects.emit)
respond = raises_malformed(effects.respond)
lease_id = raises_malformed(effects.lease_id)
items = raises_malformed(effects.items)
submit = raises_malformed(effects.submit)
txn = raises_malformed(effects.txn)
