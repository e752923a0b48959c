"""The arguments and options that select threads."""

from collections.abc import Callable
from dataclasses import fields
from functools import wraps
from typing import Any, Final

import click

from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.errors import InvalidRequestError

_PARAMETERS: Final = (
    click.argument("where", nargs=-1, metavar="[NAME=VALUE]..."),
    click.option("--tag", multiple=True, help="Only threads with this tag. May be repeated."),
    click.option("--framework", help="Only threads of this framework, such as langgraph."),
    click.option(
        "--status",
        type=click.Choice(["waiting", "failed"]),
        help="Only threads that now wait for a human, or have failed.",
    ),
    click.option(
        "--since",
        metavar="TIME",
        help='Only threads that were last active at or after this time, such as "1h ago".',
    ),
    click.option("--until", metavar="TIME", help="The same, before this time."),
)


def thread_filter_options(function: Callable[..., None]) -> Callable[..., None]:
    """Give a command the argument `thread_filter`, a `ThreadFilter`."""

    @wraps(function)
    def with_filter(*arguments: Any, **options: Any) -> None:
        given = {field.name: options.pop(field.name) for field in fields(ThreadFilter)}
        try:
            thread_filter = ThreadFilter(**{name: value for name, value in given.items() if value})
        except InvalidRequestError as error:
            raise click.UsageError(str(error)) from None
        function(*arguments, thread_filter=thread_filter, **options)

    for parameter in reversed(_PARAMETERS):
        parameter(with_filter)
    return with_filter
