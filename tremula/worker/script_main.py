"""The template of a worker whose own program imports the user's code, as `manage.py` does.

    python -m tremula.worker.script_main (SCRIPT | -m MODULE) ARGUMENT...

This forks first, and each process then runs that program as Python would, until `take_role`.
"""

import os
import runpy
import sys
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from types import ModuleType

from tremula.runtime.loading.saved_imports import loader_of, working_folder
from tremula.runtime.runner.template_main import given_role


def template_command(command: Sequence[str]) -> list[str]:
    """Wrap a command: the interpreter, its -W and -X options, and a program with its arguments."""
    python, *arguments = command
    options = []
    while arguments[0].startswith(("-W", "-X")):
        options.append(arguments.pop(0))
    return [python, *options, "-P", "-m", "tremula.worker.script_main", *arguments]


def _run_module(name: str) -> None:
    sys.path.insert(0, working_folder())
    runpy.run_module(name, run_name="__main__", alter_sys=True)


def _run_script(script: str, folder: str) -> None:
    """Unlike `runpy`, this uses the saved copy of the script."""
    sys.path.insert(0, folder)
    path = os.path.normpath(os.path.join(working_folder(), script))
    module = sys.modules["__main__"] = ModuleType("__main__")
    module.__file__ = path
    loader_of("__main__", path).exec_module(module)


def main() -> None:
    import_module("tremula.worker.supervisor")  # once, instead of in each process
    import_module("tremula.worker.worker_site")
    role = given_role()
    assert role is not None, "only a supervisor starts this"
    del sys.argv[0]
    if sys.argv[0] == "-m":
        del sys.argv[0]
        role.begin(partial(_run_module, sys.argv[0]))
    script = sys.argv[0]
    role.begin(partial(_run_script, script, os.path.dirname(os.path.realpath(script))))


if __name__ == "__main__":
    main()
