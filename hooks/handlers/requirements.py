"""Check for files and programs that a handler needs but this machine lacks.

The check is best effort. The node only logs a warning and still registers the handler, because the
missing item may appear later.
"""

from collections.abc import Mapping
from pathlib import Path

from hooks.configuration.definition import BUILT_IN, HandlerDefinition
from hooks.configuration.webhook_settings import WebhookSettings
from hooks.handlers import shell
from hooks.webhooks import templating
from tremula.values.encoding import decode_secret


def missing_requirement(handler: HandlerDefinition, available: Mapping[str, str]) -> str | None:
    """Describe the first missing item, or return None. `available` is the node's environment."""
    settings = handler.settings
    if handler.type not in BUILT_IN or settings is None:
        return shell.missing_program(handler, available)
    for key, file in settings.paths().items():
        if not Path(file).is_file():
            return f"{key}: there is no file {file}"
    if isinstance(settings, WebhookSettings) and settings.body_file:
        try:
            templating.read(decode_secret(Path(settings.body_file).read_bytes()))
        except (ValueError, OSError) as error:
            return f"body_file: {settings.body_file}: {error}"
    return None
