"""The hook that moves money in `./dev proof transfers`."""

from dataclasses import dataclass

from tremula import HookContext, hook

ACCOUNTS = "accounts/"
ORDERS = "bank.transfers"


@dataclass
class Account:
    balance: int
    orders: int = 0  # how many of its own transfers were made or declined


@dataclass
class Transfer:
    to: str
    cents: int
    number: int  # among those of its account, from 0


@hook(ORDERS, start="earliest")
def transfer(context: HookContext, order: Transfer) -> None:
    store = context.store
    source = store.get(f"{ACCOUNTS}{context.key}", Account)
    if order.number != source.orders:
        store.increment("counts/out_of_order")
    source.orders += 1
    if source.balance < order.cents:
        store.increment("counts/declined")
    else:
        target = store.get(f"{ACCOUNTS}{order.to}", Account)
        source.balance -= order.cents
        target.balance += order.cents
        store.put(f"{ACCOUNTS}{order.to}", target)
        store.increment("counts/made")
    store.put(f"{ACCOUNTS}{context.key}", source)
