"""The `impact` command."""

from collections.abc import Iterator, Sequence

import click

from statehouse import conversations, provenance
from statehouse._values.formatting import counted, format_login, format_ts, one_line
from statehouse.cli.commands import tracing
from statehouse.cli.commands.period_revert import show_period_impact
from statehouse.cli.common import output
from statehouse.cli.common.conversation import step_lines
from statehouse.cli.common.settings import CommitTs, Settings, command, key_address
from statehouse.conversations import AgentCommit, Step
from statehouse.conversations._attribution.causes import UNRECORDED_NOTICE
from statehouse.memories.period_revert import is_period_revert
from statehouse.memories.store_layout import is_memory, memory_name
from statehouse.models.events import format_metadata
from statehouse.models.impact import Impact

_KEYS_SHOWN_MAX = 4
_AGENTS_SHOWN_MAX = 10


@command()
@click.argument("agent")
@click.argument("key", required=False)
@click.option(
    "--version",
    type=click.IntRange(min=0),
    help="The version; defaults to the latest. 0: who found no value.",
)
@click.option(
    "--limit",
    type=click.IntRange(min=0),
    default=100,
    show_default=True,
    help="Maximum number of commits; 0 for all.",
)
@click.option("--after", type=CommitTs(min=0), default=0, help="Continue after this commit number.")
def impact(
    settings: Settings,
    agent: str,
    key: str | None,
    *,
    version: int | None,
    limit: int,
    after: int,
) -> None:
    """List who read KEY of AGENT.

    This is the reverse of explain. It scans the commits since the version was written, and lists
    those that you may read, each step with its user, its answer and what it then wrote. Adjacent
    versions with the same value are included. A commit that only repaired, deleted or undid it is
    listed separately.

    A memory's name, such as memories/u217/address, can replace AGENT and KEY. With the id that
    `memory revert --since` prints, it lists all threads that read the reverted versions.

    To follow a wrong text through its copies as well, use `trace`.
    """
    if key is None and is_period_revert(agent):
        if version is not None or after:
            raise click.UsageError("the id of a revert takes no --version or --after")
        show_period_impact(settings, agent)
        return
    agent, key = key_address(agent, key)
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
    readers = provenance.describe_readers(settings.client, page.readers)
    settings.show(page.to_dict() | {"readers": readers}, "\n".join(_lines(page, readers)))
    if not (readers or after):
        output.note(UNRECORDED_NOTICE)
    if any(reader.writes for reader in readers):
        output.note("to follow a wrong fact through these writes to every customer, use `trace`")
    if page.trimmed:
        output.note("retention has removed part of this history, so readers may be missing")
    if page.next is not None:
        output.note(f"there may be more: add --version {page.version} --after {page.next}")


def _lines(page: Impact[AgentCommit], readers: Sequence[provenance.Reader]) -> Iterator[str]:
    listed = {(row.namespace, row.agent_id) for row in page.readers}
    listed.update(agent for row in page.readers if not row.steps for agent in row.other_agents)
    agents = counted(len(listed), "agent")
    yield one_line(f"{page.agent_id}/{page.key} v{page.version} ") + (
        f"was read by {counted(len(readers), 'commit')} in {agents}"
        if readers
        else "has no recorded reads"
    )
    versions = {reader.read.version for reader in page.readers if reader.read}
    if repeats := sorted(versions - {page.version}):
        yield f"this includes {', '.join(f'v{number}' for number in repeats)}, with the same value"
    for reader in readers:
        yield from _reader_lines(reader, page.namespace)
    for commit in page.corrections:
        parts = [f"replaced by commit {commit.commit_ts}", format_ts(commit.committed_at)]
        yield "  ".join([*parts, *format_metadata(commit.metadata, commit.login)])


def _reader_lines(reader: provenance.Reader, namespace: str) -> Iterator[str]:
    commit = reader.commit
    header = _header(reader, commit.namespace, commit.agent_id, namespace)
    if reader.is_erased:
        header += "  (erased)"
    if commit.steps:
        header = "  ".join([header, *format_login(commit.login)])
    for step in commit.steps:
        yield from (f"{header}  {line}" for line in step_lines(step))
    if commit.answer and not any(commit.answer in step.messages for step in commit.steps):
        answer = Step("", 0, messages=(commit.answer,))
        yield from (f"{header}  then {line}" for line in answer.lines())
    if commit.steps:
        yield from (f"{header}  then wrote {tracing.version_line(row)}" for row in reader.writes)
        return
    keys_by_agent: dict[tuple[str, str], list[str]] = {}
    for write in reader.writes:
        keys_by_agent.setdefault((write.namespace, write.agent_id), []).append(write.key)
    keys_by_agent[commit.namespace, commit.agent_id] = list(commit.keys)
    agents = [(commit.namespace, commit.agent_id), *commit.other_agents]
    metadata = format_metadata(commit.metadata, commit.login)
    for agent_namespace, agent_id in agents[:_AGENTS_SHOWN_MAX]:
        written = _written_text(agent_id, keys_by_agent.get((agent_namespace, agent_id), []))
        if reader.is_erased and (agent_namespace, agent_id) == agents[0]:
            written += " (erased)"
        yield "  ".join([_header(reader, agent_namespace, agent_id, namespace), written, *metadata])
    if omitted := agents[_AGENTS_SHOWN_MAX:]:
        yield f"  and to {counted(len(omitted), 'more agent')}; `-o json` lists all"


def _header(reader: provenance.Reader, namespace: str, agent_id: str, own_namespace: str) -> str:
    commit = reader.commit
    parts = [format_ts(commit.committed_at), f"commit={commit.commit_ts}", f"agent={agent_id}"]
    if namespace != own_namespace:
        parts.append(f"namespace={namespace}")
    return one_line("  ".join([*parts, *(f"user={user}" for user in reader.customer_ids)]))


def _written_text(agent_id: str, keys: Sequence[str]) -> str:
    names = [
        memory_name(agent_id, key) if is_memory(agent_id, key) else key
        for key in keys[:_KEYS_SHOWN_MAX]
    ]
    written = f"wrote {', '.join(names) or 'no application key'}"
    if omitted_count := len(keys) - len(names):
        written += f" and {omitted_count} more"
    return one_line(written)
