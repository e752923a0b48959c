"""Reads the value of a write from an argument, a file or standard input."""

from typing import Any, Final

import click

from statehouse._shared import text_files
from statehouse._values import codec
from statehouse._values.numbers import InexactNumberError
from statehouse.limits import VALUE_BYTES_MAX

_JSON_BYTES_MAX: Final = 2 * VALUE_BYTES_MAX
"""JSON may be indented or escaped, and is stored without that."""


def read_bytes(name: str, size_bytes_max: int = VALUE_BYTES_MAX) -> bytes:
    """Return the content of a file, or of standard input for "-". It stops at the limit."""
    with click.open_file(name, "rb") as file:
        data: bytes = file.read(size_bytes_max + 1)
    if len(data) > size_bytes_max:
        raise click.ClickException(
            f"the input is too large: a value has at most {VALUE_BYTES_MAX // 2**20} MiB. Nothing"
            " was written"
        )
    return data


def parse_string(argument: str) -> str:
    """Return a VALUE as text. From standard input, every byte is kept."""
    if argument != "-":
        return argument
    try:
        return read_bytes("-").decode()
    except UnicodeDecodeError:
        raise _not_utf8() from None


def parse_json(argument: str, option: str = "") -> Any:
    """Parse a VALUE, or the value of an option. "-" reads it from standard input."""
    try:
        if argument == "-":
            argument = text_files.decode(read_bytes("-", _JSON_BYTES_MAX), "standard input")
        return codec.parse_json(argument)
    except text_files.NotUtf8Error:
        raise _not_utf8() from None
    except InexactNumberError as error:
        raise click.UsageError(f"{error}. Nothing was written") from None
    except (ValueError, RecursionError) as error:
        other_way = "" if option else ", or use --string to store it as text"
        raise click.UsageError(
            f"{option or 'VALUE'} is not JSON ({error}); quote it as JSON{other_way}"
        ) from None


def _not_utf8() -> click.UsageError:
    cause = text_files.NotUtf8Error("standard input")
    return click.UsageError(f"{cause}. To store raw bytes, use --bytes-file -")
