"""The `proxy` command: a local plaintext endpoint for clients without TLS support."""

import asyncio
from pathlib import Path

import click
from statehouse_platform import unix_socket

from statehouse._shared.command_line import Command, UserPath
from statehouse.cli.common import output
from statehouse.cli.common.settings import Settings, connection_options


@click.command(cls=Command)
@click.option(
    "--socket",
    "path",
    type=UserPath(dir_okay=False, path_type=Path),
    required=True,
    help="Unix socket to listen on. Only your user can connect to it.",
)
@connection_options
@click.pass_obj
def proxy(settings: Settings, path: Path) -> None:
    """Proxy a local socket to the cluster, with your credentials.

    Use it for the v1 client, which does not support TLS: set its address to unix:PATH. Runs until
    interrupted.
    """
    from statehouse._client.transport.proxy import Proxy

    if path.exists() and not path.is_socket():
        raise click.ClickException(f"{path} exists and is not a socket; choose another path")
    if _is_in_use(path):
        raise click.ClickException(f"{path} is already in use by another process")
    output.line(f"listening on unix:{path.absolute()}")

    async def serve() -> None:
        config = settings.client._config  # noqa: SLF001  # has the credentials to add
        await Proxy(config).serve(str(path))

    asyncio.run(serve())


def _is_in_use(path: Path) -> bool:
    """Return whether a process is listening on the socket; the file may be stale."""
    with unix_socket.create() as probe:
        return probe.connect_ex(str(path)) == 0
