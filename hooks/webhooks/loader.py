"""How a handler host comes to the functions of webhooks, which are imported there alone."""

from dataclasses import asdict

from hooks.configuration.sections import WebhookRules
from hooks.ports import ClientFactory


def webhooks(rules: WebhookRules) -> ClientFactory:
    """With what this node allows them."""
    return ClientFactory("hooks.webhooks.sending:open_webhooks", asdict(rules))
