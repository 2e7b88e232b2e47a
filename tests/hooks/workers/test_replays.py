"""A team replays the events of its own handlers with a narrow token."""

import pytest

from tests.hooks.workers.teams import PACK, SHOP, Teams, simulated
from tremula.errors import Forbidden


@pytest.mark.slow
@simulated()
async def test_a_team_replays_only_what_it_may_read(teams: Teams) -> None:
    """The count of a replay would reveal the changes of other keys."""
    admin, token = teams.admin, await teams.token("shop", *SHOP)
    await teams.start(await teams.token("other", "admin"), {**PACK, "name": "other"})
    worker = await teams.start(token, PACK, {"name": "shop.keys", "pattern": "hooks.kv.*"})
    team = await teams.connect(token)
    await teams.outcome(await teams.order())
    await teams.outcome(await admin.put("shop/a", "1"), "shop.keys")
    for group, options in (("hook.shop.pack", None), ("hook.shop.keys", {"key": "shop/a"})):
        count = len(worker.requests)
        replay = await team.request("replay.start", [group, 1, None, options])
        await teams.eventually(lambda count=count: len(worker.requests) > count)
        assert (await team.request("replay.show", [replay]))[0]["emitted"] == 1
        assert await team.request("replay.cancel", [replay]) is False
    for group, options in (
        ("hook.other", None),
        ("hook.shop.keys", None),
        ("hook.shop.keys", {"key": "vault/a"}),
    ):
        replay = await admin.request("replay.start", [group, 1, None, options])
        for request, arguments in (
            ("replay.start", [group, 1, None, options]),
            ("replay.show", [replay]),
            ("replay.cancel", [replay]),
        ):
            with pytest.raises(Forbidden):
                await team.request(request, arguments)
