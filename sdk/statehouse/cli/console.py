"""`console`: shows the cluster in a browser."""

from __future__ import annotations

import getpass
import os
import webbrowser
from typing import Any

import click

from statehouse.cli import output
from statehouse.cli.settings import Settings, command


def _place(_: click.Context, __: click.Parameter, text: str) -> tuple[str, int]:
    host, colon, port = text.rpartition(":")
    if not (colon and host and port.isascii() and port.isdigit() and int(port) < 65536):
        raise click.BadParameter(f"{text!r} is not host:port")
    return host.removeprefix("[").removesuffix("]"), int(port)


def _user() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # In a container it may have a number only.
        return str(os.getuid())


@command()
@click.option(
    "--listen",
    "place",
    default="127.0.0.1:8600",
    show_default=True,
    callback=_place,
    help="Where it serves; port 0: any free one.",
)
@click.option("--open", "opens", is_flag=True, help="Open it in your browser.")
@click.option("--read-only", is_flag=True, help="Offer no changes.")
@click.option("--actor", default=None, help="Who makes changes from here; else your user name.")
@click.option("--public-url", default="", help="Its address behind a proxy.")
@click.option("--trace-url", default="", help="A trace's address in your viewer, with {trace_id}.")
def console(
    settings: Settings, place: tuple[str, int], opens: bool, actor: str | None, **options: Any
) -> None:
    """Look at agents, their past and their reasons in a browser.

    Prints the address to open; its token keeps others out. Ctrl-C ends it.
    """
    from statehouse.console import server

    def ready(address: str) -> None:
        settings.show({"address": address}, address)
        if opens:
            webbrowser.open(address)

    server.run(
        server.Settings(
            host=place[0],
            port=place[1],
            actor=actor or _user(),
            url=settings.url,
            credentials=settings.credentials,
            namespace=settings.namespace,
            timeout_s=min(settings.timeout_s, 10.0),
            **options,
        ),
        ready,
        output.note,
    )
