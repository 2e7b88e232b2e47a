"""Collect the parts of the surface that the code declares in tables and literals."""

import functools
import importlib.util
import re
from pathlib import Path
from typing import Any

import typer.main
from entries import Surface

import tremula
from cluster.cli.app import app

ROOT = Path(tremula.__file__).parents[1]
CONNECTION_FLAGS = {"--endpoints", "--ca", "--certificate", "--key-file", "--token-file"}


def collect(surface: Surface) -> None:
    _add_command(surface, "cluster", typer.main.get_group(app))
    _add_requests(surface)
    _add_errors(surface)
    _add_configuration(surface)
    has_plugins = _search(r"def sampled_metrics\(")  # up to 0.3, one table has all metrics
    for name, metric in (_find("sampled_metrics")() if has_plugins else _find("SAMPLED")).items():
        surface.add(f"metric {name}", (f"{label}!" for label in metric.labels))
    surface.add("environment in source", _search(r"[\"'](TREMULA_[A-Z_]*[A-Z])[\"'=]"))


def _add_command(surface: Surface, path: str, command: Any) -> None:
    arguments, flags = [], []
    for parameter in command.params:
        default = getattr(parameter.default, "value", parameter.default)
        suffix = "!" if parameter.required else "" if default in (None, False) else f"={default}"
        many = "..." if parameter.multiple or parameter.nargs == -1 else ""
        if parameter.param_type_name == "argument":
            arguments.append(f"ARG{many}{suffix}")
            continue
        value = "" if parameter.is_flag else "<>"
        names = [*parameter.opts, *parameter.secondary_opts]
        items = [f"{name}{value}{many}{suffix}" for name in names]
        items += [f"{names[0]}<${parameter.envvar}>"] if parameter.envvar else []
        if parameter.envvar and names[0] in CONNECTION_FLAGS:  # the same for most commands
            surface.add("command (connection flags)", items)
            items = ["<connection>"]
        flags += items
    surface.add(f"command {path}", flags, ordered=arguments)
    for name, child in getattr(command, "commands", {}).items():
        _add_command(surface, f"{path} {name}", child.load() if hasattr(child, "load") else child)


def _add_requests(surface: Surface) -> None:
    for name, request in _find("REQUESTS").items():
        arguments = [each.name + ("" if each.is_optional else "!") for each in request.arguments]
        surface.add(f"request {name}", ordered=arguments)


def _add_errors(surface: Surface) -> None:
    for name, error in vars(tremula.errors).items():
        if isinstance(error, type) and "kind" in vars(error):
            surface.add("error kinds", [f"{name}={error.kind}"])
    surface.add("error reasons", _search(r"\bReject(?:ion|ed)\(\s*\"(\w+)\""))
    surface.add("error exit codes", (f"{code.name}={code.value}" for code in _find("Exit")))


def _add_configuration(surface: Surface) -> None:
    for path in _find("key_paths")():
        section, _, key = path.rpartition(".")
        surface.add(f"config [{section}]", [key])


@functools.cache
def _sources() -> dict[str, str]:
    return {
        ".".join(path.relative_to(ROOT).with_suffix("").parts): path.read_text()
        for package in ("cluster", "hooks", "pubsub", "tremula")
        for path in sorted((ROOT / package).rglob("*.py"))
    }


def _search(pattern: str) -> set[str]:
    return {match for text in _sources().values() for match in re.findall(pattern, text)}


def _find(name: str) -> Any:
    """Import a top-level name from whichever module of `cluster` or `tremula` defines it."""
    definition = re.compile(rf"^((class|def) {name}\(|{name}(:| =))", re.MULTILINE)
    (module,) = (
        module
        for module, text in _sources().items()
        if module.startswith(("cluster.", "tremula.")) and definition.search(text)
    )
    return getattr(importlib.import_module(module.removesuffix(".__init__")), name)
