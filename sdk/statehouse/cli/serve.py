"""The `serve` and `console` commands."""

import getpass
import json
import os
import webbrowser
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from statehouse._shared.extras import requires_extra
from statehouse.cli import output
from statehouse.cli.settings import Function, Settings, command, existing_file

if TYPE_CHECKING:
    from statehouse.gateway.server import Ready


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


def _server_options(function: Function) -> Function:
    """Add the options that both commands have."""
    for option in (
        click.option(
            "--trace-url",
            default="",
            help="URL template of your trace viewer, with {trace_id}, {agent_id} or {run_id}.",
        ),
        click.option(
            "--actor", help="Actor to record for the console's writes. Defaults to your login name."
        ),
        click.option("--read-only", is_flag=True, help="Disable all writes."),
        click.option("--public-url", default="", help="External URL, if behind a reverse proxy."),
        click.option(
            "--listen",
            metavar="HOST:PORT",
            default="127.0.0.1:8600",
            show_default=True,
            callback=_parse_address,
            help="Address to listen on. Port 0 picks a free port.",
        ),
    ):
        function = option(function)
    return function


def _run(
    settings: Settings,
    ready: Callable[["Ready"], None],
    *,
    listen: tuple[str, int],
    actor: str | None,
    **options: Any,
) -> None:
    with requires_extra("serve" if options["api"] else "console"):
        from statehouse.gateway import server

    server.run(
        server.Settings(
            host=listen[0],
            port=listen[1],
            actor=actor or _login_name(),
            url=settings.url,
            credentials=settings.credentials,
            namespace=settings.namespace,
            timeout_s=settings.timeout_s,
            **options,
        ),
        os.environ,
        ready,
        output.note,
    )


@command()
@_server_options
@click.option("--console", is_flag=True, help="Also serve the web console, which acts as you.")
@click.option("--mcp", is_flag=True, help="Also serve MCP's memory tools at /mcp.")
@click.option("--tls-cert", type=existing_file, help="Serve HTTPS with this certificate (PEM).")
@click.option("--tls-key", type=existing_file, help="The private key of --tls-cert (PEM).")
@click.option("--exit-with-parent", is_flag=True, help="Exit when standard input ends.")
@click.option("--openapi", is_flag=True, help="Print the OpenAPI document and exit.")
def serve(
    settings: Settings, openapi: bool, tls_cert: Path | None, tls_key: Path | None, **options: Any
) -> None:
    """Serve the HTTP API.

    Each request acts as the user of its bearer token. If the database has no users, the token is
    STATEHOUSE_SERVE_TOKEN, or else a new one that is printed. Runs until interrupted.
    """
    if openapi:
        from statehouse.gateway.openapi import document_text

        click.echo(document_text(), nl=False)
        return
    if (tls_cert is None) != (tls_key is None):
        raise click.UsageError("--tls-cert and --tls-key must be given together")

    def ready(server: "Ready") -> None:
        fields = {name: value for name, value in server._asdict().items() if value}
        lines = [f"{name.replace('_', ' ')}: {value}" for name, value in fields.items()]
        click.echo(json.dumps(fields) if settings.json else "\n".join(lines))

    _run(settings, ready, api=True, tls_cert=tls_cert, tls_key=tls_key, **options)


@command()
@_server_options
@click.option("--open", "open_browser", is_flag=True, help="Open the console in your browser.")
def console(settings: Settings, open_browser: bool, **options: Any) -> None:
    """Serve the web console.

    Prints a URL that contains an access token, and runs until interrupted.
    """

    def ready(server: "Ready") -> None:
        settings.show({"address": server.console_url}, server.console_url)
        if open_browser:
            webbrowser.open(server.console_url)

    _run(settings, ready, api=False, console=True, **options)
