"""Selects the decoder for an agent, and reads its conversations."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from statehouse._toolkit.both_clients import for_both_clients
from statehouse.conversations._decoding.decoders import (
    Decoder,
    RecordedCalls,
    decoder_of,
    installed,
)
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._threads.detection import detect, is_written_by
from statehouse.conversations.model import Conversation, DecodedCommit, Step
from statehouse.errors import InvalidRequestError, NotFoundError
from statehouse.models.events import ReplayEvent
from statehouse.models.explanation import ExplainedCommit
from statehouse.models.state import At

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

_PATHS_IN_ERROR_MAX: Final = 5


@for_both_clients
async def read(
    client: AsyncStatehouse,
    agent_id: str,
    at: At | None = None,
    *,
    path: str | None = None,
    limit: int | None = None,
    before: str | None = None,
    with_abandoned: bool = True,
) -> Conversation:
    """Read a thread or session that a framework integration stored.

    This needs neither the framework nor the application's classes. Values that are encrypted,
    erased, trimmed or malformed appear as a `Placeholder`.

    Args:
        client: The client.
        agent_id: The agent, such as a LangGraph thread's id.
        at: Read at this commit_ts, timezone-aware datetime or label. Defaults to now.
        path: One of `list_paths`. Defaults to the agent's main or only conversation.
        limit: Read only about this many of the latest steps of the current branch.
        before: Read the previous page: pass `earlier` here and `commit_ts` as `at`.
        with_abandoned: Whether to read the page's abandoned branches too, whatever their length.

    Returns:
        The messages, steps, runs and other state.

    Raises:
        NotFoundError: The agent has no such conversation at that point.
        PointOutOfRangeError: The point is after the latest commit, or a time before the first.
        TrimmedError: Retention has removed the point.
    """
    page: Conversation = await read_page(
        client, agent_id, at, path=path, limit=limit, before=before, with_abandoned=with_abandoned
    )
    calls = await recorded_calls(client, page)
    return _with_replies(page, calls) if calls else page


async def recorded_calls(client: AsyncStatehouse, page: Conversation) -> RecordedCalls:
    """Read the replies to the model calls that the steps of a page have recorded."""
    calls: RecordedCalls = {}
    if decoder := decoder_of(page.framework):
        await decoder.add_recorded_calls(Source(client, page.agent_id, page.commit_ts), page, calls)
    return calls


def _with_replies(page: Conversation, calls: RecordedCalls) -> Conversation:
    def completed(steps: Iterable[Step]) -> tuple[Step, ...]:
        return tuple(
            replace(
                step,
                recorded_replies=calls.get(step.id, ()),
                subgraphs=tuple(_with_replies(subgraph, calls) for subgraph in step.subgraphs),
            )
            for step in steps
        )

    abandoned = tuple(replace(branch, steps=completed(branch.steps)) for branch in page.abandoned)
    return replace(page, steps=completed(page.steps), abandoned=abandoned)


@for_both_clients
async def read_page(
    client: AsyncStatehouse,
    agent_id: str,
    at: At | None = None,
    *,
    path: str | None = None,
    limit: int | None = None,
    before: str | None = None,
    with_abandoned: bool = True,
) -> Conversation:
    """Like `read`, for callers that count no tokens: it does not read the recorded requests."""
    check_positive(limit=limit)
    source = await _source(client, agent_id, at)
    decoder, paths, path = await find_conversation(source, path)
    if with_abandoned:
        return await decoder.read_with_abandoned(source, paths, path, limit, before)
    return await decoder.read(source, paths, path, limit, before)


@for_both_clients
async def read_for_display(
    client: AsyncStatehouse,
    agent_id: str,
    at: int,
    path: str | None,
    limit: int,
    before: str | None,
) -> Conversation:
    """Read a page for the console; see `Decoder.read_for_display`."""
    source = await _source(client, agent_id, at)
    decoder, paths, path = await find_conversation(source, path)
    return await decoder.read_for_display(source, paths, path, limit, before)


async def find_conversation(
    source: Source, path: str | None, framework: str | None = None
) -> tuple[Decoder, list[str], str]:
    """Return an agent's decoder, its paths, and the given or default path. Raises NotFoundError.

    `framework` is the agent's attribute of that name, if the caller has read it.
    """
    agent_id = source.agent_id
    decoder = decoder_of(framework)
    paths = await decoder.paths(source) if decoder else []
    if not paths:
        decoder, paths = await detect(source)
    if decoder is None:
        raise NotFoundError(
            f"agent {agent_id!r} has no conversation at commit {source.commit_ts}; only the"
            " framework integrations write conversations"
        )
    if path is None:
        path = paths[0] if len(paths) == 1 else ""
    if path not in paths:
        examples = ", ".join(map(repr, paths[:_PATHS_IN_ERROR_MAX]))
        raise NotFoundError(
            f"agent {agent_id!r} has no conversation {path!r}; pass one of list_paths() as"
            f" path, such as {examples}"
        )
    return decoder, paths, path


@for_both_clients
async def list_paths(
    client: AsyncStatehouse,
    agent_id: str,
    at: At | None = None,
) -> list[str]:
    """List the conversations in an agent.

    Args:
        client: The client.
        agent_id: The agent.
        at: Read at this commit_ts, timezone-aware datetime or label. Defaults to now.

    Returns:
        The values for `read(path=...)`: "" for the main conversation, and the names of subgraphs
        and subagents. Empty if no framework integration wrote the agent.

    Raises:
        PointOutOfRangeError: The point is after the latest commit, or a time before the first.
        TrimmedError: Retention has removed the point.
    """
    _decoder, paths = await detect(await _source(client, agent_id, at))
    return paths


@for_both_clients
async def may_have_abandoned(client: AsyncStatehouse, agent_id: str, since: int) -> bool:
    """Return False if `read` would find no abandoned step since a commit. This costs far less."""
    source = await _source(client, agent_id, None)
    decoder, _paths = await detect(source)
    return decoder is not None and await decoder.may_have_abandoned(source, since)


@for_both_clients
async def state_after(
    client: AsyncStatehouse, agent_id: str, step: Step, at: int | None
) -> dict[str, Any]:
    """Return the state after a step, without the messages. `at` is where the step was read."""
    source = await _source(client, agent_id, at)
    decoder, paths = await detect(source)
    if decoder is None or step.path not in paths:
        return {}
    return dict(await decoder.state_after(source, step))


@for_both_clients
async def decode_commits(
    client: AsyncStatehouse,
    agent_id: str,
    commits: Iterable[ReplayEvent | ExplainedCommit],
) -> dict[int, DecodedCommit]:
    """Decode commits of a framework integration into steps, on any branch or subgraph.

    Args:
        client: The client.
        agent_id: The agent.
        commits: Events of its replay, or commits of an explanation. Their values are not used.

    Returns:
        The commits that an integration made, by commit_ts.

    Raises:
        UnavailableError: The cluster did not respond within the client's timeout.
    """
    keys_by_commit = {}
    for commit in commits:
        keys_by_commit[commit.commit_ts] = [operation.key for operation in commit.operations]
    return await decode_keys(client, agent_id, keys_by_commit)


async def decode_keys(
    client: AsyncStatehouse,
    agent_id: str,
    commits: Mapping[int, Sequence[str]],
    *,
    latest: Source | None = None,
    framework: str = "",
) -> dict[int, DecodedCommit]:
    """Decode the commits that an integration made, given the keys that each wrote.

    A caller saves a request with each of these that it has: `latest`, the agent at the latest
    commit, and `framework`, the one that its attributes named when these commits were made.
    """
    decoded: dict[int, DecodedCommit] = {}
    for decoder in installed():
        owned_keys: dict[int, list[str]] = {}
        for commit_ts, keys in commits.items():
            if commit_ts in decoded:
                continue  # The first decoder that matches wins.
            for key in keys:
                if decoder.owns(agent_id, key):
                    owned_keys.setdefault(commit_ts, []).append(key)
        if not owned_keys:
            continue

        # An application can use the same names for its keys, so check who wrote the agent. The
        # thread may have been deleted since, even by the first of these commits.
        source = latest or await _source(client, agent_id, None)
        first, last = min(owned_keys), max(owned_keys)
        is_named = decoder.framework == framework
        if not (is_named or await is_written_by(source, decoder, last, first, first - 1)):
            continue

        steps = await decoder.steps(source, owned_keys)
        for commit_ts, keys in owned_keys.items():
            if commit_ts in steps or decoder.hides_bookkeeping:
                decoded[commit_ts] = DecodedCommit(
                    framework=decoder.framework,
                    keys=tuple(keys),
                    steps=tuple(steps.get(commit_ts, ())),
                )
    return dict(sorted(decoded.items()))


def check_positive(**numbers: int | None) -> None:
    """Raise InvalidRequestError unless each argument is None or an integer of at least 1."""
    for name, number in numbers.items():
        if number is not None and (type(number) is not int or number < 1):
            raise InvalidRequestError(f"{name} must be at least 1, got {number!r}")


async def _source(client: AsyncStatehouse, agent_id: str, at: At | None) -> Source:
    """Resolve a point to a commit, so that all reads of one call see the same state."""
    pinned: Any = client.as_of(at, agent_id)
    return Source(client, agent_id, (await pinned).commit_ts)
