"""Find a project's hooks. Like signal receivers, they count once their module is imported."""

import sys
from itertools import chain
from types import ModuleType
from typing import Final

from django.apps import apps
from django.utils.module_loading import module_has_submodule

from tremula.runtime.api.marks import MARKS_BY_MODULE
from tremula.runtime.calls.logs import log
from tremula.runtime.interpreter.modules import is_user_file
from tremula.runtime.loading.program import Handler
from tremula.runtime.loading.worker_hooks import find_hooks

HOOK_CONCURRENCY: Final = 4  # by default, because each running hook may hold a database connection
HOOK_CONNECTIONS: Final = 32  # which a project with many hooks divides among them


def imported_hooks() -> dict[str, list[Handler]]:
    """An app's `hooks` module is only reported: its callbacks may work only on the nodes."""
    for app in apps.get_app_configs():
        name = f"{app.name}.hooks"
        is_own = is_user_file(app.path)
        if is_own and name not in sys.modules and module_has_submodule(app.module, "hooks"):
            log.warning("to run the hooks in %s, import it in AppConfig.ready()", name)
    own = [
        module
        for module in list(sys.modules.values())
        if type(module) is ModuleType
        and (module in MARKS_BY_MODULE or is_user_file(vars(module).get("__file__")))
    ]
    hooks = find_hooks(own)
    concurrency = max(1, min(HOOK_CONCURRENCY, HOOK_CONNECTIONS // (len(hooks) or 1)))
    for hook in chain.from_iterable(hooks.values()):
        if isinstance(hook.declaration, dict) and hook.declaration.get("order_by") != "handler":
            hook.declaration.setdefault("concurrency", concurrency)
    return hooks
