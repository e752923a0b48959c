"""Describes the commands, options, settings and metrics for interfaces.py."""

import dataclasses
import inspect
import re
from collections.abc import Iterator

import click
from statehouse.cli.main import cli as statehousectl
from statehouse.gateway.monitoring import DEFINITIONS
from statehouse.integrations.importers import cli as importers
from statehouse_server import daemon
from statehouse_server.config import NodeConfig
from statehouse_server.node.monitoring.metrics import METRICS

from statehouse import config

PROGRAMS = {
    "statehousectl": statehousectl,
    "statehoused": daemon.main,
    "statehouse-import": importers.main,
    "statehouse-export": importers.export,
}


def describe() -> Iterator[str]:
    for name, command in PROGRAMS.items():
        yield from describe_command(f"command {name}", command)
    for setting in dataclasses.fields(NodeConfig):
        name = f"setting node {setting.name}"
        yield f"{name} reads {setting.metadata['variable']}"
        yield from _choices(name, setting.metadata["type"])
    for variable in re.findall(r'\.get\("(STATEHOUSE_\w+)"', inspect.getsource(config)):
        yield f"setting client {variable}"
    for metric in (*METRICS, *DEFINITIONS):
        yield f"metric {metric.name}: {metric.kind}"
        yield from (f"metric {metric.name} has label {label}" for label in metric.labels)


def describe_command(name, command) -> Iterator[str]:
    yield f"{name}: command"
    arguments = [item for item in command.params if isinstance(item, click.Argument)]
    for parameter in command.params:
        if parameter in arguments:
            spellings = [f"argument {arguments.index(parameter)}"]
        else:
            spellings = [*parameter.opts, *parameter.secondary_opts]
        if parameter.required:
            yield f"{name} requires {max(spellings, key=len)}"
        for spelling in spellings:
            yield from _parameter(f"{name} {spelling}", parameter)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for child in command.list_commands(context):
            if subcommand := command.get_command(context, child):
                yield from describe_command(f"{name} {child}", subcommand)


def _parameter(name, parameter) -> Iterator[str]:
    yield f"{name}: {'flag' if getattr(parameter, 'is_flag', False) else 'value'}"
    if parameter.multiple or parameter.nargs == -1:
        yield f"{name} repeats"
    if parameter.envvar:
        yield f"{name} reads {parameter.envvar}"
    if type(parameter.default) in (str, int, float):
        yield f"{name} defaults to {parameter.default!r}"
    yield from _choices(name, parameter.type)


def _choices(name, kind) -> Iterator[str]:
    if isinstance(kind, click.Choice):
        yield from (f"{name} accepts {choice}" for choice in kind.choices)
