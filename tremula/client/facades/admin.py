"""The administrative methods that the blocking and the asyncio client share.

Each `SharedMethod` names a coroutine of the trio client. A subclass in each of the two clients
turns it into a blocking method or an asyncio coroutine; see proxy.py.
"""

from tremula.client.api.admin.erasure import Erasures
from tremula.client.api.admin.hooks import Hooks
from tremula.client.api.admin.schedules import Schedules
from tremula.client.api.admin.tokens import Tokens
from tremula.client.api.admin.vetoes import Vetoes
from tremula.client.api.admin.webhooks import Webhooks
from tremula.client.api.leases.requests import Leases
from tremula.client.facades.base import Facade
from tremula.client.facades.proxy import SharedMethod


class HooksFacade(Facade[Hooks]):
    list = SharedMethod(Hooks.list)
    info = SharedMethod(Hooks.info)
    metrics = SharedMethod(Hooks.metrics)
    trigger = SharedMethod(Hooks.trigger)
    enable = SharedMethod(Hooks.enable)
    disable = SharedMethod(Hooks.disable)
    retry = SharedMethod(Hooks.retry)
    give_up = SharedMethod(Hooks.give_up)
    forget = SharedMethod(Hooks.forget)
    release = SharedMethod(Hooks.release)
    resync = SharedMethod(Hooks.resync)
    dismiss = SharedMethod(Hooks.dismiss)
    settings = SharedMethod(Hooks.settings)
    set_publish_topics = SharedMethod(Hooks.set_publish_topics)
    events = SharedMethod(Hooks.events)
    explain = SharedMethod(Hooks.explain)
    test = SharedMethod(Hooks.test)
    history = SharedMethod(Hooks.history)
    map = SharedMethod(Hooks.map)
    story = SharedMethod(Hooks.story)


class SchedulesFacade(Facade[Schedules]):
    add = SharedMethod(Schedules.add)
    list = SharedMethod(Schedules.list)
    info = SharedMethod(Schedules.info)
    next = SharedMethod(Schedules.next)
    pause = SharedMethod(Schedules.pause)
    resume = SharedMethod(Schedules.resume)
    run = SharedMethod(Schedules.run)
    backfill = SharedMethod(Schedules.backfill)
    remove = SharedMethod(Schedules.remove)


class WebhooksFacade(Facade[Webhooks]):
    create = SharedMethod(Webhooks.create)
    list = SharedMethod(Webhooks.list)
    info = SharedMethod(Webhooks.info)
    update = SharedMethod(Webhooks.update)
    delete = SharedMethod(Webhooks.delete)
    rotate = SharedMethod(Webhooks.rotate)
    enable = SharedMethod(Webhooks.enable)
    disable = SharedMethod(Webhooks.disable)
    test = SharedMethod(Webhooks.test)
    deliveries = SharedMethod(Webhooks.deliveries)
    answer = SharedMethod(Webhooks.answer)
    resend = SharedMethod(Webhooks.resend)
    recover = SharedMethod(Webhooks.recover)


class VetoesFacade(Facade[Vetoes]):
    set = SharedMethod(Vetoes.set)
    list = SharedMethod(Vetoes.list)
    info = SharedMethod(Vetoes.info)
    enable = SharedMethod(Vetoes.enable)
    disable = SharedMethod(Vetoes.disable)
    remove = SharedMethod(Vetoes.remove)


class LeasesFacade(Facade[Leases]):
    grant = SharedMethod(Leases.grant)
    renew = SharedMethod(Leases.renew)
    revoke = SharedMethod(Leases.revoke)
    info = SharedMethod(Leases.info)
    list = SharedMethod(Leases.list)


class TokensFacade(Facade[Tokens]):
    create = SharedMethod(Tokens.create)
    list = SharedMethod(Tokens.list)
    info = SharedMethod(Tokens.info)
    change = SharedMethod(Tokens.change)
    rotate = SharedMethod(Tokens.rotate)
    revoke = SharedMethod(Tokens.revoke)
    roles = SharedMethod(Tokens.roles)
    set_role = SharedMethod(Tokens.set_role)
    remove_role = SharedMethod(Tokens.remove_role)
    create_ticket = SharedMethod(Tokens.create_ticket)
    certificate_role = SharedMethod(Tokens.certificate_role)
    set_certificate_role = SharedMethod(Tokens.set_certificate_role)
    revoke_certificate = SharedMethod(Tokens.revoke_certificate)
    revoked_certificates = SharedMethod(Tokens.revoked_certificates)


class ErasuresFacade(Facade[Erasures]):
    start = SharedMethod(Erasures.start)
    get = SharedMethod(Erasures.get)
    list = SharedMethod(Erasures.list)
    wait = SharedMethod(Erasures.wait)
