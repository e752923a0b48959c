"""The `serve` and `console` commands."""

import getpass
import json
import os
import threading
import webbrowser
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from statehouse._shared.command_line import TEXT_OR_EMPTY
from statehouse._shared.extras import requires_extra
from statehouse.cli.common import output
from statehouse.cli.common.model import load_judge, model_option
from statehouse.cli.common.settings import Function, Settings, command, existing_file

if TYPE_CHECKING:
    from statehouse.gateway.server import Ready


def _parse_address(
    _: click.Context, __: click.Parameter, text: str | None
) -> tuple[str, int] | None:
    if text is None:
        return None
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
        model_option,
        click.option(
            "--trace-url",
            type=TEXT_OR_EMPTY,
            default="",
            help="URL template of your trace viewer, with {trace_id}, {agent_id} or {run_id}.",
        ),
        click.option(
            "--actor",
            type=TEXT_OR_EMPTY,
            help="Actor for the writes of a console without logins. Defaults to your login name.",
        ),
        click.option("--access-log", is_flag=True, help="Log each request to standard error."),
        click.option(
            "--metrics-listen",
            metavar="HOST:PORT",
            callback=_parse_address,
            help="Serve Prometheus metrics here, without TLS or authentication.",
        ),
        click.option(
            "--search-cache-bytes",
            type=click.IntRange(min=0),
            metavar="BYTES",
            help="Memory for each caller's search indexes. Defaults to 64 MiB, or to 512 MiB"
            " without users.",
        ),
        click.option("--read-only", is_flag=True, help="Disable all writes."),
        click.option("--tls-key", type=existing_file, help="The private key of --tls-cert (PEM)."),
        click.option(
            "--tls-cert", type=existing_file, help="Serve HTTPS with this certificate (PEM)."
        ),
        click.option(
            "--public-url",
            type=TEXT_OR_EMPTY,
            default="",
            help="External URL, if behind a reverse proxy.",
        ),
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


def open_in_browser(url: str) -> None:
    """Open a URL if there is a browser. `webbrowser` may wait until the browser exits."""
    threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()


def run_server(
    settings: Settings,
    ready: Callable[["Ready"], None],
    *,
    listen: tuple[str, int],
    actor: str | None = None,
    model_name: str | None = None,
    **options: Any,
) -> None:
    """Serve until interrupted. `options` are fields of the gateway's settings."""
    if (options.get("tls_cert") is None) != (options.get("tls_key") is None):
        raise click.UsageError("--tls-cert and --tls-key must be given together")
    if model_name is not None:
        if not options["console"]:
            raise click.UsageError("--model is for the console; add --console")
        judge = load_judge(model_name)
        options["new_judge"] = partial(type(judge), judge.model, name=model_name)
    with requires_extra("serve" if options["api"] else "console"):
        from statehouse.gateway import server

    server.run(
        server.Settings(
            host=listen[0],
            port=listen[1],
            actor=actor or _login_name(),
            url=settings.url,
            credentials=settings.credentials_file,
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
@click.option("--console", is_flag=True, help="Also serve the web console.")
@click.option("--mcp", is_flag=True, help="Also serve MCP's memory tools at /mcp.")
@click.option("--exit-with-parent", is_flag=True, help="Exit when standard input ends.")
@click.option("--openapi", is_flag=True, help="Print the OpenAPI document and exit.")
def serve(settings: Settings, openapi: bool, **options: Any) -> None:
    """Serve the HTTP API.

    Each request acts as the user of its bearer token. If the database has no users, the token is
    STATEHOUSE_SERVE_TOKEN, or else a new one that is printed. Runs until interrupted.
    """
    if openapi:
        from statehouse.gateway.openapi import document_text

        click.echo(document_text(), nl=False)
        return

    def ready(server: "Ready") -> None:
        fields = {name: value for name, value in server._asdict().items() if value}
        lines = [f"{name.replace('_', ' ')}: {value}" for name, value in fields.items()]
        click.echo(json.dumps(fields) if settings.json else "\n".join(lines))

    run_server(settings, ready, api=True, **options)


@command()
@_server_options
@click.option("--open", "open_browser", is_flag=True, help="Open the console in your browser.")
def console(settings: Settings, open_browser: bool, **options: Any) -> None:
    """Serve the web console.

    Prints a URL that contains an access token, and runs until interrupted. On a cluster with TLS,
    people instead log in with their own tokens if the console has --public-url or --tls-cert, or
    has no credentials.
    """

    def ready(server: "Ready") -> None:
        settings.show({"address": server.console_url}, server.console_url)
        if open_browser:
            open_in_browser(server.console_url)

    run_server(settings, ready, api=False, console=True, **options)
