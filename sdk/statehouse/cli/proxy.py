"""`proxy`: let clients that cannot encrypt reach a cluster that wants it."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path
from typing import TYPE_CHECKING

import click

from statehouse.cli import output

if TYPE_CHECKING:
    from statehouse.cli.settings import Settings


@click.command()
@click.option(
    "--socket",
    "path",
    type=click.Path(dir_okay=False, path_type=Path),
    required=True,
    help="Where to listen: a file that only your user may open.",
)
@click.pass_obj
def proxy(settings: Settings, path: Path) -> None:
    """Pass calls on with your credentials, until Ctrl-C.

    For the published v1 client, which cannot encrypt: give it unix:PATH as its address.
    """
    from statehouse._transport.proxy import Proxy

    if path.exists() and not path.is_socket():
        raise click.ClickException(f"{path} is there already, and no socket: give another name")
    if _is_in_use(path):
        raise click.ClickException(f"somebody listens at {path} already")
    output.line(f"clients connect to unix:{path.absolute()}")

    async def serve() -> None:
        await Proxy(settings.client._config).serve(str(path))

    asyncio.run(serve())


def _is_in_use(path: Path) -> bool:
    """Whether a process listens there; the file alone may be left over."""
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0
