"""What an unset shell variable leaves on a command line is refused, by every command that we have.

The programs and their commands are discovered, so a new one is covered too. No command is run.
"""

import argparse
import pkgutil
import runpy
import signal
import sys
import tomllib
from pathlib import Path

import click
import pytest

ROOT = Path(__file__).resolve().parents[2]

MAY_BE_EMPTY = {
    # These commands only read, and the empty value is the start or the whole of a listing.
    "statehousectl agents": {"--prefix", "--after"},
    "statehousectl blame": {"--prefix"},
    "statehousectl diff": {"--prefix"},
    "statehousectl find": {"--prefix", "--cursor"},
    "statehousectl keys": {"--prefix", "--after", "--delimiter"},
    "statehousectl memory list": {"path", "--prefix", "--after"},
    "statehousectl query": {"agent_prefix", "--key-prefix", "--cursor"},
    "statehousectl replay": {"agent", "--run", "--prefix"},
    "statehousectl search": {"query", "--prefix"},
    "statehousectl tail": {"agent", "--prefix"},
    "statehousectl verify": {"--agent"},
    "statehousectl watch": {"agent", "--prefix"},
    # The empty value is data, or means "none".
    "statehousectl threads": {"--cursor", "--path", "--answer-tools"},
    "statehousectl append": {"value"},
    "statehousectl create": {"value"},
    "statehousectl put": {"value"},
    "statehousectl memory repair": {"--with"},
    "statehousectl backup create": {"--node"},
    "statehousectl console": {"--actor", "--public-url", "--trace-url"},
    "statehousectl serve": {"--actor", "--public-url", "--trace-url"},
    # These select which tests are run.
    "scripts/conformance": {"-m"},
    "scripts/faults/chaos.py": {"--mutant", "--only"},
    "scripts/simulate.py": {"--mutant"},
}
NODE_SETTINGS_THAT_MAY_BE_OFF = {
    "--advertise",
    "--cert-name-patterns",
    "--certs-dir",
    "--http-listen",
    "--peer-advertise",
    "--peer-listen",
    "--peers",
}


def may_be_empty(path):
    """Return the parameters of a command that accept "". Add none that selects what is changed."""
    if path.startswith("statehoused"):
        return NODE_SETTINGS_THAT_MAY_BE_OFF
    # A reason selects nothing. Empty credentials need a URL, as tests/unit/cli/test_slips.py shows.
    return MAY_BE_EMPTY.get(path, set()) | {"--reason", "--credentials"}


def installed_programs():
    programs = {}
    for file in ("pyproject.toml", "sdk/pyproject.toml"):
        programs |= tomllib.loads((ROOT / file).read_text("utf-8"))["project"]["scripts"]
    # Its entry point is a function around the click command.
    programs["statehousectl"] = "statehouse.cli.main:cli"
    return programs


def scripts():
    found = []
    for path in sorted((ROOT / "scripts").rglob("*")):
        is_script = path.is_file() and path.suffix in ("", ".py")
        if is_script and "ArgumentParser(" in path.read_text("utf-8"):
            found.append(path.relative_to(ROOT).as_posix())
    return found


class ClickCommand:
    def __init__(self, path, command, parent=None):
        self.path, self._command, self._parent = path, command, parent
        self._context = command.context_class(command, parent, **command.context_settings)
        parameters = command.get_params(self._context)
        options = [each for each in parameters if isinstance(each, click.Option)]
        self.options = [name for option in options for name in option.opts]
        self.value_options = [name for each in options if not each.is_flag for name in each.opts]
        self.arguments = [each.name for each in parameters if isinstance(each, click.Argument)]

    def subcommands(self):
        if isinstance(self._command, click.Group):
            for name in self._command.list_commands(self._context):
                command = self._command.get_command(self._context, name)
                yield ClickCommand(f"{self.path} {name}", command, self._context)

    def error(self, *words):
        try:
            self._command.make_context(
                self.path, list(words), self._parent, obj=argparse.Namespace()
            )
        except click.UsageError as error:
            return error.format_message()
        return ""

    def refuses_as_value(self, option, word):
        return f"{option} needs a value" in self.error(option, word)

    def refuses_as_empty(self, name, *words):
        return " is empty; nothing was done" in self.error(*words)


class ArgparseCommand:
    def __init__(self, path, parser):
        self.path, self._parser = path, parser
        actions = parser._actions
        self.options = [name for action in actions for name in action.option_strings]
        needs_value = [action for action in actions if action.nargs in (None, "+")]
        self.value_options = [name for action in needs_value for name in action.option_strings]
        self.arguments = []

    def subcommands(self):
        for action in self._parser._actions:
            if isinstance(action, argparse._SubParsersAction):
                for name, parser in action.choices.items():
                    yield ArgparseCommand(f"{self.path} {name}", parser)

    def error(self, *words):
        self._parser.exit_on_error = False
        try:
            self._parser.parse_known_args(words)
        except argparse.ArgumentError as error:
            return str(error)
        except SystemExit:  # Before Python 3.13, a missing argument exits regardless.
            pass
        return ""

    def refuses_as_value(self, option, word):
        return f"{option}: expected" in self.error(option, word)

    def refuses_as_empty(self, name, *words):
        return f"{name}: " in self.error(*words)


class ParserFoundError(Exception):
    pass


def parser_of(script, monkeypatch):
    """Run a script up to the point at which it would parse its arguments."""

    def stop(parser, *_):
        raise ParserFoundError(parser)

    if script == "scripts/bench/cli.py":
        # Running it would import its sections, which need packages that are not installed here.
        return pkgutil.resolve_name("scripts.bench.cli:_parser")()
    with monkeypatch.context() as patch:
        patch.setattr(argparse.ArgumentParser, "parse_known_args", stop)
        patch.setattr(signal, "signal", lambda *_: None)
        patch.setattr(sys, "path", list(sys.path))
        patch.setattr(sys, "argv", [script])
        with pytest.raises(ParserFoundError) as found:
            runpy.run_path(str(ROOT / script), run_name="__main__")
    return found.value.args[0]


def commands_of(command):
    yield command
    for subcommand in command.subcommands():
        yield from commands_of(subcommand)


def accepted_slips(command):
    """Yield the slips that a command does not refuse."""
    for option in command.value_options:
        for other in command.options:
            spellings = [other]
            if other in command.value_options:
                spellings.append(f"{other}=1" if other.startswith("--") else f"{other}json")
            for word in spellings:
                if not command.refuses_as_value(option, word):
                    yield f"{option} {word}"

    allowed = may_be_empty(command.path)
    for option in command.value_options:
        spellings = [(option, ""), (f"{option}=",)] if option.startswith("--") else [(option, "")]
        for words in spellings:
            if command.refuses_as_empty(option, *words) == (option in allowed):
                yield f"{option} ''"
    for position, name in enumerate(command.arguments):
        words = ["1"] * len(command.arguments)
        words[position] = ""
        if command.refuses_as_empty(name, *words) == (name in allowed):
            yield f"{name} ''"


@pytest.mark.parametrize(
    "program",
    [
        *installed_programs(),
        # Most of these import large parts of the tests.
        *(pytest.param(script, marks=pytest.mark.extended) for script in scripts()),
    ],
)
def test_every_command_refuses_an_option_as_a_value_and_an_empty_value(program, monkeypatch):
    if program in installed_programs():
        root = ClickCommand(program, pkgutil.resolve_name(installed_programs()[program]))
    else:
        root = ArgparseCommand(program, parser_of(program, monkeypatch))
    slips = [f"{each.path} {slip}" for each in commands_of(root) for slip in accepted_slips(each)]
    assert slips == []


def test_every_command_of_statehousectl_is_registered():
    def with_subcommands(command):
        yield command
        if isinstance(command, click.Group):
            context = click.Context(command)
            for name in command.list_commands(context):
                yield from with_subcommands(command.get_command(context, name))

    registered = set(with_subcommands(pkgutil.resolve_name("statehouse.cli.main:cli")))
    unregistered = []
    for module in pkgutil.walk_packages([str(ROOT / "sdk/statehouse/cli")], "statehouse.cli."):
        if module.name == "statehouse.cli.__main__":
            continue
        for name, value in vars(pkgutil.resolve_name(module.name)).items():
            if isinstance(value, click.Command) and value not in registered:
                unregistered.append(f"{module.name}:{name.replace('_', '-')}")
    assert unregistered == [], "add these to _SECTIONS in sdk/statehouse/cli/main.py"
