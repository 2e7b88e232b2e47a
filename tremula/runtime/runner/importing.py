"""Import the user's code in one process, and check that it can run there."""

import os
from collections.abc import Collection, Sequence
from typing import Final

from tremula.runtime.interpreter.connections import shared_connections
from tremula.runtime.interpreter.modules import imported_modules, is_user_file, namespace_of
from tremula.runtime.interpreter.open_files import flush, written_files
from tremula.runtime.interpreter.sockets import OpenSocket
from tremula.runtime.loading.import_failures import IMPORT_FAILURES
from tremula.runtime.loading.plans import make_plans
from tremula.runtime.loading.program import Handler, WorkerError, check_project
from tremula.runtime.loading.saved_code import SavedCode
from tremula.runtime.processes.frames import pack
from tremula.runtime.runner import protocol
from tremula.runtime.runner.site import Site
from tremula.runtime.tasks.callables import is_async

NAMES_SHOWN_MAX: Final = 5


def import_code(site: Site, saved: SavedCode) -> Sequence[Handler]:
    """Import the code, and save it for later processes if this is the first. Raises WorkerError.

    The same code can still have another result, as when a database that it needs is down. A process
    that lacks a module or a function of the first must take no attempts, because they would fail.
    """
    check_project()
    handlers = site.load()
    functions = {(each.queue, each.names, is_async(each.function)) for each in handlers}
    if not saved.is_saved:
        modules = [*site.modules, *(str(each.function.__module__) for each in handlers)]
        saved.save(modules, (functions, set(IMPORT_FAILURES)))
        return handlers
    first_functions, first_failures = saved.index.summary
    for name, error in IMPORT_FAILURES.items():
        if name not in first_failures:
            raise WorkerError(f"cannot import {name}: {type(error).__name__}: {error}")
    if missing := sorted(str(names or queue) for queue, names, _ in first_functions - functions):
        raise WorkerError(
            f"the import no longer defines {', '.join(missing[:NAMES_SHOWN_MAX])}: restore the"
            " data on which that depends, or reload the code"
        )
    return handlers


def prepare_forks(earlier: Collection[OpenSocket]) -> None:
    """Finish an import that all runners will inherit. Raises WorkerError if they cannot."""
    if connections := shared_connections(earlier):
        raise WorkerError(
            f"preload = true is refused, because the import has left open {', '.join(connections)}."
            " All processes would share that, and get each other's data. Close it before the import"
            " ends, open it in an @on_startup function, or remove preload (TREMULA_PRELOAD)"
        )
    plain, _ = written_files()
    flush(plain)  # or each fork would write their buffers


def describe_code(site: Site, handlers: Sequence[Handler]) -> bytes:
    """Return the message LOADED."""
    files = [namespace_of(name).get("__file__") for name in imported_modules()]
    user_files = {os.path.abspath(each) for each in files if is_user_file(each)}
    return pack(
        protocol.LOADED,
        [each.describe() for each in handlers],
        make_plans(handlers),
        site.details,
        [*map(os.fsencode, user_files)],
    )
