"""The backend for Django's `TASKS` setting, which stores each task as a job.

`enqueue` submits the job at once, unless a database transaction is open. With the option OUTBOX it
then writes a row, which a relay submits after the commit. With ON_COMMIT it submits after the
commit itself. In both cases Django needs the result's id before the job has one, so there are three
forms:

    QUEUE:KEY                  the usual one; KEY is random, and is the job's unique key
    QUEUE:JOB_ID               for a task with its own unique key, or a job from elsewhere
    QUEUE:UNIQUE_KEY-RANDOM    for such a task that waits for a commit; this is a tag of the job
"""

import re
import secrets
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from hashlib import sha256
from ssl import SSLContext
from typing import Any, Final

from django.apps import apps
from django.core import checks
from django.db import connections

from tremula import outbox
from tremula.client.blocking import BlockingClient, open_client
from tremula.client.connection.environment import ConnectionSettings, resolve_settings
from tremula.client.connection.options import ClientOptions
from tremula.django import results
from tremula.django.framework import TASK_TYPES, BaseTaskBackend, exceptions, signals, task_backends
from tremula.django.loading import load_task, missing_task
from tremula.django.options import options_of
from tremula.django.overrides import sign_override
from tremula.django.savepoints import is_test_transaction
from tremula.effects import Effect, submit, without_defaults
from tremula.errors import Forbidden, Rejected, TremulaError
from tremula.events.topics import validate_name
from tremula.jobs.definition import encode_defaults
from tremula.jobs.options import as_json, merge_job_options, parse_job_options
from tremula.outbox.rows import decode, encode
from tremula.outbox.table import POSTPONED
from tremula.outbox.transactions import commits_immediately, refuse_other_django_transaction
from tremula.values import zoned_json

ATTEMPTS: Final = 5  # without the option MAX_ATTEMPTS, for a task that is interrupted
QUEUE_CHARACTERS_MAX: Final = 38  # Django promises result ids of fewer than 64 characters
_CONNECTION_OPTIONS: Final = ("ENDPOINTS", "TLS", "TOKEN")
_JOB_OPTIONS: Final = ("MAX_ATTEMPTS", "BACKOFF", "BACKOFF_MAX", "TIMEOUT")
_OPTIONS: Final = (
    *_CONNECTION_OPTIONS,
    *_JOB_OPTIONS,
    "OUTBOX",
    "ON_COMMIT",
    "QUEUE_PREFIX",
    "EAGER_PROPAGATES",
)
_RESULT_ID: Final = re.compile(r"(.+):(?:([0-9a-f]{24}|[0-9a-f]{16}-[0-9a-f]{7})|([0-9]{1,18}))")

# Django creates a backend for each thread or request. A client reopens itself after a fork.
_clients: dict[str, BlockingClient] = {}


class TremulaBackend(BaseTaskBackend):
    """Enqueues tasks for `manage.py tremula_worker`."""

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def connection_settings(self) -> ConnectionSettings:
        """Return the settings from the options, or else from the TREMULA_* variables."""
        endpoints, tls, token = map(self.options.get, _CONNECTION_OPTIONS)
        return resolve_settings(endpoints, tls, ClientOptions(token=token) if token else None)

    @property
    def client(self) -> BlockingClient:
        """The client that this process shares, opened on first use."""
        key = repr([self.options.get(name) for name in _CONNECTION_OPTIONS])
        if key not in _clients:
            endpoints, tls, options = self.connection_settings()
            client = open_client(endpoints, tls=tls, options=options)
            if _clients.setdefault(key, client) is not client:  # another thread was faster
                client.close()
        return _clients[key]

    @property
    def queue_prefix(self) -> str:
        return str(self.options.get("QUEUE_PREFIX") or "")

    def has_queue(self, queue: str) -> bool:
        return queue in self.queues if self.queues else validate_name(queue, None) is None

    def job_queue(self, queue: str) -> str:
        """Return the cluster's name for a queue. Only one backend can have the plain name."""
        for alias, other in tremula_backends().items():
            if alias == self.alias:
                break
            is_same_cluster = other.options.get("ENDPOINTS") == self.options.get("ENDPOINTS")
            if (
                is_same_cluster
                and other.queue_prefix == self.queue_prefix
                and other.has_queue(queue)
            ):
                return f"{self.queue_prefix}{self.alias}.{queue}"
        return self.queue_prefix + queue

    def job_queues(self, queue: str, *, unprefixed: bool) -> list[str]:
        """Return `job_queue`, and then the names that it has with other settings."""
        names = [self.job_queue(queue)]
        for prefix in [self.queue_prefix, ""] if unprefixed else [self.queue_prefix]:
            names.append(prefix + queue)
            if self.alias != "default":
                names.append(f"{prefix}{self.alias}.{queue}")
        return list(dict.fromkeys(names))

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Submit a task now, or with the transaction of the `OUTBOX` or `ON_COMMIT` database."""
        outbox_connection = self._outbox_transaction()
        awaited = self._awaited_transaction()
        is_deferred = bool(outbox_connection or awaited)
        effect, payload, result = self._prepare(task, args, kwargs, is_deferred=is_deferred)

        def announce(job_id: int | None = None) -> None:
            results.set_id(result, payload.get("id", f"{task.queue_name}:{job_id}"))
            signals.task_enqueued.send(type(self), task_result=result)

        if outbox_connection:
            outbox.add(outbox_connection, effect)
            announce()
        elif awaited:
            encode(effect)  # An invalid job must fail before the commit.
            results.set_id(result, payload["id"])
            awaited.on_commit(lambda: self._submit(effect, result, announce))
        else:
            self._submit(effect, result, announce)
        return result

    def validate_call(self, task: Any, args: Any, kwargs: Any) -> None:
        """Raise if no cluster would accept this call of a task, as when it is too large."""
        effect, _, _ = self._prepare(task, args, kwargs, is_deferred=True)
        encode(effect)

    def _prepare(
        self, task: Any, args: Any, kwargs: Any, *, is_deferred: bool
    ) -> tuple[Effect, dict[str, Any], Any]:
        """Return a call's submission, payload and result. A deferred one has no job id yet."""
        self.validate_task(task)
        key, priority = secrets.token_hex(12), int(task.priority)
        payload: dict[str, Any] = {
            "id": f"{task.queue_name}:{key}",
            "backend": self.alias,
            "priority": priority,
            "run_after": task.run_after and task.run_after.isoformat(),
            "enqueued_ms": int(time.time() * 1000),
        }
        result = results.new_result(task, {**payload, "args": args, "kwargs": kwargs})
        payload = {"args": result.args, "kwargs": result.kwargs, **payload}  # now valid JSON
        sign_override(task, self.alias, payload)
        options = self._submit_options(task, payload)
        if "unique_key" not in options:
            options["unique_key"] = key
        elif is_deferred:
            tag = f"{options['unique_key']}-{key[:7]}"
            options["tags"] = [*options.get("tags", ()), tag]
            payload["id"] = f"{task.queue_name}:{tag}"
        else:
            del payload["id"]
        if "max_attempts" in options_of(task):  # the worker decides whether to retry an exception
            payload["max_attempts"] = options.get("max_attempts")
        effect = submit(self.job_queue(task.queue_name), task.module_path, payload, **options)
        module, _, name = task.module_path.rpartition(".")
        declared = getattr(sys.modules.get(module), name, None)
        if declared is not task and isinstance(declared, TASK_TYPES):
            effect = without_defaults(effect, encode_defaults(self.defaults_of(declared)))
        return effect, payload, result

    def _outbox(self) -> Any:
        """Return the connection to the outbox's database, or None."""
        alias = self.options.get("OUTBOX")
        return connections[alias] if alias else None

    def _outbox_transaction(self) -> Any:
        """Return that connection if it is in a transaction, or None."""
        connection = self._outbox()
        if connection is None:
            return None
        refuse_other_django_transaction(connection)
        return None if commits_immediately(connection) else connection

    def _awaited_database(self) -> Any:
        return self.options.get("ON_COMMIT")

    def _awaited_transaction(self) -> Any:
        """Return the connection whose commit a task must wait for, or None."""
        alias = self._awaited_database()
        if not alias:
            return None
        connection = connections[alias]
        if commits_immediately(connection) or is_test_transaction(connection):
            return None
        return connection

    def _submit(self, effect: Effect, result: Any, announce: Callable[[int], None]) -> None:
        job_id, _ = self._request(*effect)
        announce(job_id)

    def _request(self, name: str, arguments: Any) -> Any:
        return self.client.request(name, arguments)

    def job_info(self, job_queue: str, job_id: int) -> dict[str, Any]:
        """Return the details of a task's job, with its result decoded."""
        job = dict(self._request("job.show", [job_queue, job_id]))
        if isinstance(job["result"], str):
            job["result"] = zoned_json.loads(job["result"])
        return job

    def job_options_of(self, task: Any) -> dict[str, Any]:
        """Combine the job options of the backend and the task."""
        return merge_job_options(self._job_options(), options_of(task))

    def defaults_of(self, task: Any) -> dict[str, Any]:
        """Return the options for a task's jobs that are submitted by name."""
        options = self.job_options_of(task)
        options["priority"] = int(task.priority) or None
        if options.get("unique_key") is not None:
            options["unique_key"] = _own_key(task, options["unique_key"])
        return options

    def _submit_options(self, task: Any, payload: dict[str, Any]) -> dict[str, Any]:
        """Return the options of one call. Only arguments make tasks duplicates."""
        given = self.job_options_of(task)
        given["priority"] = payload["priority"] or None
        if task.run_after:
            given = merge_job_options(given, {"at": task.run_after})
        if not options_of(task):
            return given
        arguments = as_json([payload["args"], payload["kwargs"]]).encode()
        parsed = parse_job_options(given, task.module_path, arguments) or {}
        given["tags"] = parsed.get("tags")  # a list, whatever form was given
        if "unique_key" in parsed:
            given["unique_key"] = _own_key(task, parsed["unique_key"])
            given["if_exists"] = parsed.get("if_exists")  # a derived key has its own default
        return {name: value for name, value in given.items() if value is not None}

    def get_result(self, result_id: str) -> Any:
        """Return a task's current result. Raises TaskResultDoesNotExist."""
        parts = _RESULT_ID.fullmatch(str(result_id))
        result = None
        if parts and self.has_queue(parts[1]):
            queue, key, job_id = parts.groups()
            if key:
                result = self._find(queue, key) or self._find_original(queue, key)
            else:
                result = self._from_cluster(queue, self.job_queue(queue), int(job_id))
        if result is None or result.id != result_id:
            raise exceptions.TaskResultDoesNotExist(result_id)
        return result

    def _find(self, queue: str, key: str) -> Any:
        """Look wherever a task may be. Its key is random, so no other project has the same."""
        own = self.job_queue(queue)
        result = self._from_cluster(queue, own, key)
        if result is None and self._outbox():
            result = self._from_outbox(queue, key)
        if result is not None:
            return result
        backends = tremula_backends().values()
        others = {name for each in backends for name in each.job_queues(queue, unprefixed=True)}
        for name in sorted(others - {own}):
            with suppress(Forbidden):
                result = result or self._from_cluster(queue, name, key)
        # A relay or a worker may have moved the task since the first read.
        return result or self._from_cluster(queue, own, key)

    def _find_original(self, queue: str, key: str) -> Any:
        """Find the task of which one from the outbox has turned out to be a duplicate."""
        unique_key, is_tag, _ = key.partition("-")
        result = self._from_cluster(queue, self.job_queue(queue), unique_key) if is_tag else None
        if result is not None:
            results.set_id(result, f"{queue}:{key}")
        return result

    def _from_cluster(self, queue: str, job_queue: str, key_or_id: str | int) -> Any:
        try:
            if isinstance(key_or_id, int):
                ids = [key_or_id]
            else:
                field = "tag" if "-" in key_or_id else "unique_key"
                ids = self._request("job.find", [job_queue, {field: key_or_id}])
            if not ids:
                return None
            job = self.job_info(job_queue, ids[-1])
        except Rejected as error:
            if error.code not in ("unknown_queue", "unknown_job"):
                raise
            return None
        if job.get("is_trimmed"):
            return None
        result = self._decode(queue, job["id"], job["name"], job["payload"])
        if isinstance(key_or_id, int) and "-" in result.id.rpartition(":")[2]:
            results.set_id(result, f"{queue}:{key_or_id}")  # as a duplicate's caller knows it
        results.add_attempts(result, job)
        return result

    def _decode(self, queue: str, job_id: int, name: str, data: bytes) -> Any:
        payload = results.decode_payload(data)
        alias = tremula_backends().get(payload.get("backend", ""), self).alias
        try:
            task = load_task(name)
        except ImportError:
            task = missing_task(name, alias, queue)
        return results.initial_result(task, alias, queue, job_id, payload)

    def _from_outbox(self, queue: str, key: str) -> Any:
        with self._outbox().cursor() as cursor:
            query = "SELECT effect, error FROM tremula_outbox WHERE effect LIKE %s"
            cursor.execute(query, [f'%"{key}"]%' if "-" in key else f'%"unique_key":"{key}"%'])
            effect, error = cursor.fetchone() or (None, None)
        if effect is None:
            return None
        _, _, name, payload, *_ = decode(effect)
        result = self._decode(queue, 0, name, payload)
        if error is not None and not error.startswith(POSTPONED):
            results.add_error(result, error)
            results.update(result, "FAILED")
        return result

    def _job_options(self) -> dict[str, Any]:
        given = {name.lower(): self.options[name] for name in _JOB_OPTIONS if name in self.options}
        return {"max_attempts": ATTEMPTS, **given}

    def check(self, **kwargs: Any) -> list[Any]:
        """Run Django's system checks, without connecting to the cluster."""
        where = f"TASKS[{self.alias!r}]"
        found = [checks.Error(each, obj=where, id="tremula.E001") for each in self._problems()]
        if not apps.is_installed("tremula.django"):
            advice = 'add "tremula.django" to INSTALLED_APPS, for the worker and the outbox'
            found.append(checks.Warning(advice, obj=where, id="tremula.W001"))
        alias = self.options.get("OUTBOX")
        if alias in connections and connections[alias].vendor == "sqlite":
            mode = connections[alias].settings_dict["OPTIONS"].get("transaction_mode")
            if str(mode).upper() not in ("IMMEDIATE", "EXCLUSIVE"):
                problem = 'while the relay writes, transactions can fail with "database is locked"'
                advice = f'set DATABASES["{alias}"]["OPTIONS"]["transaction_mode"] to "IMMEDIATE"'
                found.append(checks.Warning(problem, advice, obj=where, id="tremula.W002"))
        return found

    def _problems(self) -> Iterator[str]:
        for name in self.options.keys() - _OPTIONS:
            yield f"there is no option {name!r}; there are {', '.join(_OPTIONS)}"
        for name in ("OUTBOX", "ON_COMMIT"):
            if (alias := self.options.get(name)) and alias not in connections:
                yield f'{name}: expected an alias in DATABASES, such as "default", got {alias!r}'
        if self.options.get("OUTBOX") and self.options.get("ON_COMMIT"):
            yield "set only one of OUTBOX and ON_COMMIT"
        if not isinstance(self.options.get("TLS"), SSLContext | None):
            yield "TLS: expected an SSLContext, as from tremula.client_context(...)"
        for queue in self.queues:
            if validate_name(queue, None) or len(queue) > QUEUE_CHARACTERS_MAX:
                yield f"queue {queue!r}: use 1 to {QUEUE_CHARACTERS_MAX} characters and no spaces"
        if validate_name(self.job_queue("q" * QUEUE_CHARACTERS_MAX), None):
            yield 'QUEUE_PREFIX: expected a short string without spaces, such as "shop."'
        try:
            parse_job_options(self._job_options(), "", b"")
            self.connection_settings()
        except (TypeError, ValueError, TremulaError) as error:
            yield f"OPTIONS: {error}"


def _own_key(task: Any, unique_key: str) -> str:
    """A unique key must fit into a result's id, which belongs to one task."""
    return sha256(f"{task.module_path}/{unique_key}".encode()).hexdigest()[:16]


def tremula_backends() -> dict[str, TremulaBackend]:
    """Return the project's backends by alias: `default`, and then in the order of `TASKS`."""
    backends = sorted(task_backends.all(), key=lambda backend: backend.alias != "default")
    return {each.alias: each for each in backends if isinstance(each, TremulaBackend)}
