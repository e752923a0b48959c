"""Base classes for the commands of all programs, which refuse what an unset shell variable leaves.

Without quotes, the variable vanishes: `--reason $TICKET --dry-run` becomes `--reason --dry-run`,
and click would take the second option for the reason. With quotes, it is an empty value:
`--agents "$PREFIX"` would then mean all agents, and `--url "$STAGING"` the default cluster.

So every empty value is refused, unless the parameter's type is a `MayBeEmpty`.
"""

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import click

_OPTIONS_OF_ETCDCTL: Final = {"--endpoints": "--url"}
_NEGATIVE_NUMBER: Final = re.compile(r"-[0-9.]")


class MayBeEmpty:
    """Marks a click type whose empty value has a meaning, or is harmless.

    Never use it for a parameter that selects what is changed or destroyed, or where.
    """


class _TextOrEmpty(MayBeEmpty, click.types.StringParamType):
    pass


TEXT_OR_EMPTY: Final = _TextOrEmpty()


class UserPath(click.Path):
    """A path in which `~` is the home directory. A shell leaves it in `--file=~/x`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Expand the path before it is checked."""
        return super().convert(os.path.expanduser(value), param, ctx)


class UserFile(click.File):
    """Like `UserPath`, for a file that click opens."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Expand the path before it is opened."""
        return super().convert(os.path.expanduser(value), param, ctx)


class PastedOption(click.Option):
    """An option whose environment variable may have whitespace around it, as a secret often has."""

    def resolve_envvar_value(self, ctx: click.Context) -> str | None:
        """Return the variable's value without that whitespace."""
        return (super().resolve_envvar_value(ctx) or "").strip() or None


class Command(click.Command):
    """A command that refuses an option in place of a value, and empty values."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Check the command line before any of its values is converted or used."""
        if not ctx.resilient_parsing:  # Shell completion parses unfinished lines.
            self._refuse_options_as_values(ctx, args)
            try:
                self._refuse_empty_values(ctx, args)
            except click.NoSuchOption as error:
                ours = _OPTIONS_OF_ETCDCTL.get(error.option_name)
                if ours and any(ours in parameter.opts for parameter in self.get_params(ctx)):
                    ctx.fail(f"No such option {error.option_name!r}. Did you mean {ours!r}?")
                if _NEGATIVE_NUMBER.match(error.option_name):
                    ctx.fail(
                        "A negative number is read as an option; nothing was done. Give the"
                        " options first, and write -- before the number, as in `-- -5`."
                    )
                raise
        return super().parse_args(ctx, args)

    def _refuse_options_as_values(self, ctx: click.Context, args: Sequence[str]) -> None:
        options = {
            name: parameter
            for parameter in self.get_params(ctx)
            if isinstance(parameter, click.Option)
            for name in (*parameter.opts, *parameter.secondary_opts)
        }
        words = iter(args)
        for word in words:
            is_subcommand = not ctx.allow_interspersed_args and not word.startswith("-")
            if word == "--" or is_subcommand:
                return
            if word not in options or options[word].is_flag or options[word].count:
                continue
            value = next(words, "")
            if next_option := _option_in(value, options):
                joined = f"{word}={value}" if word.startswith("--") else f"{word}{value}"
                raise click.UsageError(
                    f"{word} needs a value, but is followed by the option {next_option}; nothing"
                    " was done. Is a shell variable unset? If you mean that value, write"
                    f" {joined!r}.",
                    ctx,
                )

    def _refuse_empty_values(self, ctx: click.Context, args: Sequence[str]) -> None:
        # These are the words as given: without defaults, and before "" has become the path ".".
        given, _, _ = self.make_parser(ctx).parse_args(list(args))
        for parameter in self.get_params(ctx):
            value = given.get(parameter.name or "")
            values = value if isinstance(value, list | tuple) else [value]
            if "" in values and not isinstance(parameter.type, MayBeEmpty):
                name = _shown_name(parameter)
                advice = "Give a value." if parameter.required else "Give a value, or leave it out."
                raise click.UsageError(
                    f"{name} is empty; nothing was done. Is a shell variable unset? {advice}", ctx
                )


class Group(Command, click.Group):
    """A group with the same checks, for its own options and for the commands that it defines."""

    command_class = Command


def require_database(directory: Path | None) -> None:
    """Fail if a URL's directory holds no database, because a client would create an empty one.

    From the wrong working directory, a backup or an erasure would then succeed on that.
    """
    if directory is None:
        return
    try:
        (directory / "identity.json").stat()
    except FileNotFoundError:
        raise click.ClickException(
            f"there is no database in {directory}; nothing was done. Check --url or"
            " STATEHOUSE_URL, and the working directory"
        ) from None
    except OSError:
        return  # Opening it fails with a more precise error.


def _shown_name(parameter: click.Parameter) -> str:
    if isinstance(parameter, click.Option):
        return "/".join(parameter.opts)
    return parameter.human_readable_name.strip("[].")  # Such as "[NAME=VALUE]...".


def _option_in(word: str, options: Mapping[str, click.Option]) -> str | None:
    """Return the option that a word would be read as: `--at` for `--at=7`, `-o` for `-ojson`."""
    if word.startswith("--"):
        name = word.partition("=")[0]
        # Whoever writes --dry-run expects no change, even from a command that lacks that option.
        return name if name in options or name == "--dry-run" else None

    name, joined_value = word[:2], word[2:]
    option = options.get(name)
    if option is None:
        return None
    # A text or a random id may merely begin like a short option, as "-hotfix" and "-oQx9" do.
    if joined_value and not _accepts(option, joined_value):
        return None
    return name


def _accepts(option: click.Option, value: str) -> bool:
    if isinstance(option.type, click.Choice):
        return value in option.type.choices
    return not option.is_flag
