"""The `explain` command."""

from typing import Any

import click

from statehouse import conversations
from statehouse._values.formatting import one_line
from statehouse.cli.commands.explain_output import (
    UNKNOWN_SOURCES,
    explanation_lines,
    last_answer,
    last_page,
)
from statehouse.cli.commands.followed_words import print_followed_words
from statehouse.cli.commands.model_requests import ThreadRequests, print_requests_of_commit
from statehouse.cli.common import output
from statehouse.cli.common.conversation import raw_option
from statehouse.cli.common.settings import (
    Point,
    Settings,
    at_option,
    check_one_point,
    command,
    key_address,
    version_option,
)
from statehouse.conversations._attribution.causes import has_unknown_sources
from statehouse.conversations._threads.deleted import check_not_erased, find_deletion
from statehouse.conversations._threads.last_answer import unreadable_end
from statehouse.conversations._threads.redaction import for_display
from statehouse.errors import (
    InvalidRequestError,
    NotFoundError,
    PermissionDeniedError,
    PointOutOfRangeError,
)
from statehouse.integrations.langgraph._decoder.files import UNKNOWN_REDUCER


@command()
@click.argument("agent")
@click.argument("key", required=False)
@at_option("Explain the value at this point")
@version_option
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    default=1000,
    show_default=True,
    help="Maximum number of commits.",
)
@click.option("--full", is_flag=True, help="Print the whole tree, and all of each value.")
@click.option(
    "--request",
    is_flag=True,
    help="Print what the model was given and replied for a thread's last answer, or in the step of"
    " the commit that --at names.",
)
@click.option(
    "--text",
    metavar="WORDS",
    help="Follow words that a thread's answer ignored, to see where they got lost.",
)
@raw_option
def explain(
    settings: Settings, agent: str, key: str | None, full: bool, raw: bool, **options: Any
) -> None:
    """Explain a thread's answer, or the value of KEY of AGENT.

    Prints a tree: the commit that wrote the value, then recursively the commits that it read from
    or was caused by, with the values that were read. Each commit is expanded once, and the most
    distant ones of a long tree are omitted. The commits of a framework integration are shown as
    messages and tool calls.

    A thread without KEY, a long conversation or a commit with very many reads is summarized as one
    line for each input. The words that it shares with the answer but not the question are
    highlighted. The order is a guess: by those words, then by search rank.

    Without KEY, AGENT is a thread, whose last answer is explained, or the name of a memory, such as
    memories/u217/address. A deleted thread is explained as it was just before its deletion.

    If the answer of a LangGraph thread ignored something, pass those words as --text. It shows
    where the thread first had them, which step removed them, which model calls were given them,
    and whether the replies had them.
    Pass the ts of a line as --at, with --request, to see what that step's model was given.

    If a LangGraph thread was run with record_requests=True, what its model was given is compared
    with the thread and with the node's earlier calls, and a failed step shows its traceback.

    For the other direction, who has read this value, use `impact`.
    """
    check_one_point(options)
    may_be_thread = key is None and options["version"] is None
    text, wants_request = options.pop("text"), options.pop("request")
    if text is not None and (not may_be_thread or wants_request or raw):
        raise click.UsageError("--text cannot be combined with KEY, --version, --request or --raw")
    commit_ts = options["at"] if isinstance(options["at"], int) else 0
    may_name_step = may_be_thread and wants_request and commit_ts > 0
    if may_name_step and print_requests_of_commit(settings, agent, commit_ts):
        return
    if may_be_thread:
        options["at"] = _point_before_deletion(settings, agent, options["at"])
    if text is not None:
        print_followed_words(settings, agent, text, options["at"], full=full)
        return
    page = last_page(settings.client, agent, options["at"]) if may_be_thread else None
    requests = None
    if page is not None and page.framework == "langgraph":
        check_not_erased(page)
        requests = ThreadRequests(settings, page, commit_ts, full=full)
    if page is not None and (loss := unreadable_end(page)) and loss != UNKNOWN_REDUCER:
        output.note(
            f"The latest turn cannot be read in full: {one_line(loss)}. So this is about the"
            " thread's last step, which may not be an answer."
        )
    if wants_request:
        if requests is None:
            output.fail(
                f"--request needs a LangGraph thread and no KEY, and {agent!r} is not that."
            )
        requests.print_requests()
        return
    answer = last_answer(settings.client, page) if page else None
    if answer:
        key, options["at"] = answer
    elif page is not None:
        check_not_erased(page)
    agent, key = key_address(agent, key)
    explanation = for_display(settings.client.explain(agent, key, **options))
    if settings.json:
        output.json_document(explanation)
    elif root := explanation.root:
        for line in explanation_lines(
            settings, explanation, root, is_answer=bool(answer), full=full, raw=raw
        ):
            click.echo(line)
        if not raw and has_unknown_sources(root.metadata):
            output.line(UNKNOWN_SOURCES)
        if requests is not None and not raw:
            requests.print_summary()
    if explanation.root is None:
        output.fail(f"Key not found: {settings.agent_text(agent)} has no {key!r} at that point")


def _point_before_deletion(settings: Settings, agent: str, at: Point | None) -> Point | None:
    """Return `at`, or an earlier point if the agent is a thread that had been deleted by then."""
    deletion = None
    try:
        if not conversations.list_paths(settings.client, agent, at):
            deletion = find_deletion(settings.client, agent, at)
    except PointOutOfRangeError:
        raise
    except (InvalidRequestError, NotFoundError, PermissionDeniedError):
        pass  # It may be the name of a memory, and no agent at all.
    if deletion is None:
        return at
    if deletion.history != "kept":
        output.fail(deletion.notice(agent))
    output.note(deletion.notice(agent))
    return deletion.last_intact_ts
