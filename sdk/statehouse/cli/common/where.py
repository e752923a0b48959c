"""The `--where` option of `query` and `search`."""

from typing import Any, Final

import click

from statehouse._values import codec

_EXAMPLE: Final = """'{"status": "open", "amount": {"$gt": 5000}}'"""


def _conditions(text: str) -> dict[str, Any]:
    """Parse a filter (a click type)."""
    try:
        where = codec.parse_json(text)
    except (ValueError, RecursionError) as error:
        raise click.BadParameter(f"it is not JSON ({error}); example: {_EXAMPLE}") from None
    if not isinstance(where, dict):
        raise click.BadParameter(f"it is no JSON object; example: {_EXAMPLE}")
    return where


where_option = click.option(
    "--where", type=_conditions, metavar="JSON", help=f"Conditions, such as {_EXAMPLE}."
)
