"""A small application with a group, a timer, a hook on keys, a queue and a failing hook."""

from tremula import (
    AsyncHookContext,
    Decline,
    Effect,
    GiveUp,
    HookGroup,
    hook,
    publish,
    publish_later,
    put,
    submit,
)

carts = HookGroup("carts")


@carts.hook("carts.add")
async def add(context: AsyncHookContext, item: str) -> list[Effect]:
    if item == "nothing":
        raise Decline("no item")
    idle = publish_later("carts.idle", b"", key=context.key, delay="20s", name="idle")
    return [put(f"carts/{context.key}", item), idle]


@carts.hook("carts.idle")
async def remind(context: AsyncHookContext) -> Effect:
    return submit("mail", "reminder", b"")


@hook(keys="carts/")
async def announce(context: AsyncHookContext) -> Effect:
    return publish("news.cart", b"changed")


@hook("carts.*", filter='event.key == "bad"')
async def check(context: AsyncHookContext, item: str) -> None:
    raise GiveUp(f"cannot sell {item}")
