"""The hook that copies the accounts to PostgreSQL in `./dev proof transfers`."""

import os
import threading

import psycopg

from proofs.transfers.bank_transfers import ACCOUNTS, Account
from tremula import Change, HookContext, hook

UPSERT = """
INSERT INTO accounts VALUES (%s, %s, %s)
ON CONFLICT (key) DO UPDATE SET balance = excluded.balance, orders = excluded.orders
"""
_local = threading.local()


@hook(keys=ACCOUNTS)
def mirror(context: HookContext, change: Change[Account]) -> None:
    if not hasattr(_local, "connection") or _local.connection.closed:
        _local.connection = psycopg.connect(os.environ["MIRROR_URL"], autocommit=True)
    if change.new is None:
        _local.connection.execute("DELETE FROM accounts WHERE key = %s", [change.key])
    else:
        _local.connection.execute(UPSERT, [change.key, change.new.balance, change.new.orders])
