"""`cluster config`: validate a node's configuration file."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from cluster.cli.console.outcome import Exit
from cluster.cli.console.output import Output
from cluster.core.config import ConfigError, NodeConfig, load
from cluster.core.config.validate import validate_hooks
from cluster.core.security.credentials import credential_problems
from cluster.core.system.terminal import count_of
from cluster.features.backup.archive import read_passphrase
from hooks.configuration.discovery import read_directory
from hooks.handlers.requirements import missing_requirement
from tremula.net.identity import CertificateError


def _check(
    out: Output,
    file: Annotated[Path, typer.Argument(help="The node's TOML configuration file.")],
    files: Annotated[
        bool,
        typer.Option(
            "--files", help="Also check the files, directories and modules that it refers to."
        ),
    ] = False,
) -> None:
    """Validate a configuration file and list every problem with its location."""
    problems: list[str] = []
    config: NodeConfig | None = None
    try:
        config = load(file, os.environ)
    except ConfigError as error:
        problems = [str(problem) for problem in error.problems]
    warnings = list(config.warnings) if config else []
    if config and files:
        validated = validate_hooks(file, config, os.environ)
        warnings = validated.warnings
        problems = [str(problem) for problem in validated.problems]
        problems += [f"{file}: {problem}" for problem in missing_files(config)]
    for warning in warnings:
        out.note(warning, style="yellow")
    result = {"file": str(file), "problems": problems, "warnings": warnings}
    if config and not problems:
        out.print_result(f"{file}: ok (node {config.node.name}, {_describe_start(config)})", result)
        return
    out.show(result, lambda: out.line("\n".join(problems)))
    out.note(count_of(len(problems), "problem"), style="red")
    raise typer.Exit(Exit.USAGE)


def missing_files(config: NodeConfig) -> Iterator[str]:
    """Yield a problem for each referenced file that is missing or invalid."""
    try:
        for problem in credential_problems(config):
            yield f"tls: {problem}"
    except CertificateError as error:
        yield f"tls: {error}"
    tables = read_directory(config.hooks.directory, config.limits.hooks).tables
    found = [candidate.handler for table in tables for candidate in table.handlers]
    for handler in (*config.hooks.handlers, *found):
        if reason := missing_requirement(handler, os.environ):
            yield f"handler {handler.name}: {reason}"
    if config.backup and (file := config.backup.passphrase_file):
        try:
            read_passphrase(file)
        except (OSError, ValueError) as error:
            yield f"backup.passphrase_file: {error}"
    for incoming in config.webhooks.incoming:
        for file in (incoming.secret_file, incoming.token_file):
            if file is not None and not file.is_file():
                yield f"webhooks at {incoming.path}: there is no file {file}"


def _describe_start(config: NodeConfig) -> str:
    if config.cluster.join:
        return f"joins through {', '.join(map(str, config.cluster.join))}"
    count = max(1, len(config.cluster.peers))
    return f"one of {count} initial voters" if count > 1 else "a single-node cluster"


COMMANDS = {"config check": _check}
