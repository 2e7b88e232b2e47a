"""Let only the project's own code send a task to another queue or backend than it declares.

Any submitter can imitate the payload of `using(...).enqueue()`, so that call adds a signature.
"""

import json
import sys
from contextlib import closing, suppress
from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured
from django.core.signing import BadSignature, Signer
from django.db import connections
from django.db.migrations.recorder import MigrationRecorder

from tremula.django.framework import TASK_TYPES
from tremula.jobs.options import as_json

_SALT: Final = "tremula.django.overrides"
_FIRST_SIGNING_MIGRATION: Final = "0002"


def is_declared_for(task: Any, backend: str, queue: str) -> bool:
    """A task that names no queue or backend may run in any."""
    return task.backend in ("default", backend) and task.queue_name in ("default", queue)


def sign_override(task: Any, backend: str, payload: dict[str, Any]) -> None:
    """Add a signature to a payload if its task is declared for another place."""
    module, _, name = task.module_path.rpartition(".")
    declared = getattr(sys.modules.get(module), name, None)
    if isinstance(declared, TASK_TYPES) and is_declared_for(declared, backend, task.queue_name):
        return
    with suppress(ImproperlyConfigured):  # the project has no SECRET_KEY
        call = _describe_call(task, backend, task.queue_name, payload)
        payload["signature"] = Signer(salt=_SALT).signature(call)


def is_authentic(task: Any, backend: str, queue: str, payload: dict[str, Any]) -> bool:
    """Verify the signature. A project without a SECRET_KEY can only take the payload's word."""
    call = _describe_call(task, backend, queue, payload)
    try:
        Signer(salt=_SALT).unsign(f"{call}:{payload.get('signature')}")
    except ImproperlyConfigured:
        return "enqueued_ms" in payload
    except BadSignature:
        return False
    return True


def predates_signatures(submitted_ms: int, database: str) -> bool:
    """Return whether the cluster stored a job before the project's migration to signed calls."""
    with suppress(ImproperlyConfigured), closing(connections[database]) as connection:
        for (app, name), record in MigrationRecorder(connection).applied_migrations().items():
            if app == "tremula" and name.startswith(_FIRST_SIGNING_MIGRATION):
                return bool(submitted_ms < record.applied.timestamp() * 1000)
    return False


def _describe_call(task: Any, backend: str, queue: str, payload: dict[str, Any]) -> str:
    call = [task.module_path, backend, queue, payload.get("args"), payload.get("kwargs")]
    return json.dumps(json.loads(as_json(call)), sort_keys=True)  # with keys as a worker sees them
