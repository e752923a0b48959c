"""The `impact` command."""

from collections.abc import Iterator

import click

from statehouse import conversations
from statehouse._values.formatting import format_ts, one_line
from statehouse.cli import output
from statehouse.cli.conversation import step_lines
from statehouse.cli.settings import Settings, command, key_or_memory
from statehouse.conversations import AgentCommit, Step
from statehouse.models.events import format_metadata
from statehouse.models.impact import Impact

_KEYS_SHOWN_MAX = 4


@command()
@key_or_memory
@click.option("--version", type=click.IntRange(min=1), help="The version; defaults to the latest.")
@click.option(
    "--limit",
    type=click.IntRange(min=0),
    default=100,
    show_default=True,
    help="Maximum number of commits; 0 for all.",
)
@click.option(
    "--after", type=click.IntRange(min=0), default=0, help="Continue after this commit_ts."
)
def impact(
    settings: Settings, agent: str, key: str, version: int | None, limit: int, after: int
) -> None:
    """List the steps and transactions that read a version of KEY of AGENT.

    This is the reverse of explain. It scans the commits since the version was written, and lists
    those that you may read, each step with the answer that followed. Adjacent versions with the
    same value are included. A commit that only repaired, deleted or undid it is listed separately.
    """
    with output.live_line() as show:
        page = conversations.impact(
            settings.client,
            agent,
            key,
            version,
            limit=limit or None,
            after=after,
            with_repeats=True,
            progress=lambda done, total: show(f"scanned {done:,} of {total:,} commits"),
        )
    settings.show(page, "\n".join(_lines(page)))
    if page.trimmed:
        output.note("retention has removed part of this history, so readers may be missing")
    if page.next is not None:
        output.note(f"there may be more: add --version {page.version} --after {page.next}")


def _lines(page: Impact[AgentCommit]) -> Iterator[str]:
    commit_count = len(page.readers)
    agent_count = len({(reader.namespace, reader.agent_id) for reader in page.readers})
    yield (
        one_line(f"{page.agent_id}/{page.key} v{page.version}")
        + f" was read by {_pluralize(commit_count, 'commit')} in {_pluralize(agent_count, 'agent')}"
    )
    versions = {reader.read.version for reader in page.readers if reader.read}
    if repeats := sorted(versions - {page.version}):
        yield f"this includes {', '.join(f'v{number}' for number in repeats)}, with the same value"
    for reader in page.readers:
        yield from _reader_lines(reader, page.namespace)
    for commit in page.corrections:
        parts = [f"replaced by ts={commit.commit_ts}", format_ts(commit.committed_at)]
        yield "  ".join([*parts, *format_metadata(commit.metadata)])


def _reader_lines(reader: AgentCommit, namespace: str) -> Iterator[str]:
    parts = [format_ts(reader.committed_at), f"ts={reader.commit_ts}", f"agent={reader.agent_id}"]
    if reader.namespace != namespace:
        parts.append(f"namespace={reader.namespace}")
    header = one_line("  ".join(parts))
    for step in reader.steps:
        yield from (f"{header}  {line}" for line in step_lines(step))
    if reader.answer and not any(reader.answer in step.messages for step in reader.steps):
        answer = Step("", 0, messages=(reader.answer,))
        yield from (f"{header}  then {line}" for line in answer.lines())
    if not reader.steps:
        keys, omitted_count = (
            ", ".join(reader.keys[:_KEYS_SHOWN_MAX]),
            len(reader.keys) - _KEYS_SHOWN_MAX,
        )
        written = one_line(
            f"wrote {keys}" + (f" and {omitted_count} more" if omitted_count > 0 else "")
        )
        yield "  ".join([header, written, *format_metadata(reader.metadata)])


def _pluralize(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"
