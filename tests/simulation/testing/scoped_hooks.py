"""One handler of each scope."""

from tremula import HookContext, hook


@hook("orders.placed", start="earliest")
async def somewhere(context: HookContext) -> None:
    pass


@hook("orders.placed", start="earliest", scope="node")
async def everywhere(context: HookContext) -> None:
    pass


@hook("orders.placed", start="earliest", scope="leader")
async def leading(context: HookContext) -> None:
    pass


@hook("orders.placed", start="earliest", scope="selector", selector={"disk": "ssd"})
async def chosen(context: HookContext) -> None:
    pass
