"""The `demo` command.

Each run has a new temporary directory, so it cannot meet real data, or what an earlier run left.
"""

import os
import signal
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import click
from click.core import ParameterSource

from statehouse._shared import suggestions
from statehouse._shared.command_line import Command
from statehouse._shared.extras import require_server, requires_extra
from statehouse.cli.commands.serve import open_in_browser, run_server
from statehouse.cli.common import output
from statehouse.cli.common.settings import Settings, output_option

if TYPE_CHECKING:
    from statehouse._client.blocking.client import Statehouse
    from statehouse.gateway.server import Ready

_INSTRUCTIONS = """
The bot gives a customer {wrong} to return an order. The shop's policy is 30 days.

  1. Select "{wrong}" in the bot's answer, and click Trace.
  2. The bot rewords what it reads. Press N for a text that does not say the same. For one that
     does, press Y, check which sentences are marked, and confirm them with Y. A few decisions
     show who planted it, its copies, and who was told.
  3. Enter "{right}", click Repair, give a reason, and apply the repair.

In the thread "{gift}", the bot ignores an allergy. Open it from Threads to see what its model was
given. Ctrl-C stops the demo and deletes its data. Until then, other commands work too:
  {explain}
  {threads}

If no browser opens, go to:"""


@click.command(cls=Command)
@output_option
@click.pass_context
def demo(context: click.Context) -> None:
    """Trace and repair a wrong fact in a sample support bot.

    Runs a LangGraph bot that learns a false fact from one customer and rewords it, and opens the
    console at a wrong answer. Needs the langgraph extra, but no model, API key or server.

    Runs until interrupted. Its data is in a temporary directory, which it then deletes. It ignores
    STATEHOUSE_URL and the other connection settings.
    """
    if context.find_root().get_parameter_source("url") is ParameterSource.COMMANDLINE:
        raise click.UsageError("the demo writes only to a temporary directory; omit --url")
    output.note("Starting the demo...")
    require_server(extra="langgraph")
    _isolate_environment()
    with requires_extra("langgraph"):
        from statehouse.integrations.langgraph._demo import (
            GIFT_THREAD,
            REWORDED_TEXT,
            RIGHT_SENTENCE,
        )

    _interrupt_on_termination()
    # A node that is left to start on its own would create the deleted directory again.
    with _deferred_interrupt():
        directory = context.with_resource(tempfile.TemporaryDirectory(prefix="statehouse-demo-"))
        settings = Settings(url=directory, output=context.obj.output, may_create_database=True)
        settings.client.health()
    thread_id = _fill(settings.client)

    def ready(server: "Ready") -> None:
        url = f"{server.url}/agent?id={thread_id}&{urlsplit(server.console_url).query}"
        target = suggestions.Target(directory)
        output.note(
            _INSTRUCTIONS.format(
                wrong=REWORDED_TEXT,
                right=RIGHT_SENTENCE,
                gift=GIFT_THREAD,
                explain=target.command("explain", GIFT_THREAD),
                threads=target.command("threads"),
            )
        )
        settings.show({"address": url, "directory": directory}, url)
        open_in_browser(url)

    run_server(settings, ready, listen=("127.0.0.1", 0), api=False, console=True)


def _isolate_environment() -> None:
    """Drop the settings of the user's own application, including its LangSmith tracing."""
    for name in list(os.environ):
        if name.startswith(("STATEHOUSE_", "LANGCHAIN_", "LANGSMITH_")):
            del os.environ[name]
    # With it, `webbrowser` falls back to a text browser, which would hide the instructions.
    os.environ.pop("TERM", None)


def _interrupt_on_termination() -> None:
    """Treat `kill` and a closed terminal like Ctrl-C, so that the directory is deleted."""
    for number in signal.Signals:
        if number.name in ("SIGTERM", "SIGHUP") and signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, lambda *_: signal.raise_signal(signal.SIGINT))


@contextmanager
def _deferred_interrupt() -> Iterator[None]:
    """Let Ctrl-C take effect only after the block."""
    interrupts: list[int] = []
    signal.signal(signal.SIGINT, lambda number, _: interrupts.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if interrupts:
        raise KeyboardInterrupt


def _fill(client: "Statehouse") -> str:
    """Run the bot, and return the ID of the last thread that got the wrong answer."""
    from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
    from statehouse.integrations.langgraph._demo import REWORDED_TEXT, Bot, play, play_gift_advice

    output.note("Running a support bot through three days of customers...")
    saver = StatehouseSaver(client, record_requests=True)
    bot = Bot(saver, StatehouseStore(client), rewords=True)
    with output.live_line() as show:
        truth = play(bot, on_progress=lambda done, total: show(f"{done} of {total} questions"))
    play_gift_advice(saver)
    return [thread for thread, answer in truth.answers.items() if REWORDED_TEXT in answer][-1]
