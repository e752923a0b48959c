"""The `console` command."""

import getpass
import os
import webbrowser
from typing import Any

import click

from statehouse._shared.extras import requires_extra
from statehouse.cli import output
from statehouse.cli.settings import Settings, command


def _parse_address(_: click.Context, __: click.Parameter, text: str) -> tuple[str, int]:
    host, colon, port = text.rpartition(":")
    if not (colon and host and port.isascii() and port.isdigit() and int(port) < 65536):
        raise click.BadParameter(f"{text!r} is not host:port")
    return host.removeprefix("[").removesuffix("]"), int(port)


def _login_name() -> str:
    try:
        return getpass.getuser()
    except (ImportError, KeyError, OSError):  # In a container the UID may have no name.
        return str(os.getuid()) if hasattr(os, "getuid") else "unknown"


@command()
@click.option(
    "--listen",
    "listen",
    metavar="HOST:PORT",
    default="127.0.0.1:8600",
    show_default=True,
    callback=_parse_address,
    help="Address to listen on. Port 0 picks a free port.",
)
@click.option("--open", "open_browser", is_flag=True, help="Open the console in your browser.")
@click.option("--read-only", is_flag=True, help="Disable all writes.")
@click.option("--actor", help="Actor to record for writes. Defaults to your login name.")
@click.option("--public-url", default="", help="External URL, if behind a reverse proxy.")
@click.option(
    "--trace-url",
    default="",
    help="URL template of your trace viewer, with {trace_id}, {agent_id} or {run_id}.",
)
def console(
    settings: Settings,
    listen: tuple[str, int],
    open_browser: bool,
    actor: str | None,
    **options: Any,
) -> None:
    """Serve the web console.

    Prints a URL that contains an access token, and runs until interrupted.
    """
    with requires_extra("console"):
        from statehouse.console import server

    def ready(address: str) -> None:
        settings.show({"address": address}, address)
        if open_browser:
            webbrowser.open(address)

    server.run(
        server.Settings(
            host=listen[0],
            port=listen[1],
            actor=actor or _login_name(),
            url=settings.url,
            credentials=settings.credentials,
            namespace=settings.namespace,
            timeout_s=min(settings.timeout_s, 10.0),
            **options,
        ),
        ready,
        output.note,
    )
