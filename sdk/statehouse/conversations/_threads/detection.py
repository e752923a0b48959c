"""Decides whether an integration wrote an agent.

The names of an agent's keys never prove that, because an application can use the same names. An
agent counts as an integration's if its keys fit the integration's layout and one of these holds:

- Its `framework` attribute names the integration. Every integration sets that attribute.
- Its values decode as a conversation. This covers an agent that lacks the attribute, as when only
  its keys were copied.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from statehouse._toolkit.both_clients import for_both_clients
from statehouse.conversations._decoding.decoders import Decoder, installed, is_framework_key
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._decoding.tagging import FRAMEWORK
from statehouse.conversations.model import Message, Placeholder
from statehouse.errors import NotFoundError, PermissionDeniedError, TrimmedError

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

_STEPS_EXAMINED: Final = 8
"""How many of the latest steps are decoded, if an agent lacks the `framework` attribute."""


async def detect(source: Source) -> tuple[Decoder | None, list[str]]:
    """Return the decoder of an agent and the paths of its conversations.

    The result is `(None, [])` if no integration wrote the agent.
    """
    for decoder in installed():
        paths = await decoder.paths(source)
        if not paths:
            continue
        if await _has_framework_attribute(source, decoder):
            return decoder, paths
        if await _decodes_as_conversation(source, decoder, paths):
            return decoder, paths
    return None, []


async def is_written_by(source: Source, decoder: Decoder, *earlier_commits: int) -> bool:
    """Return whether an agent is an integration's, or was at any of some earlier commits."""
    for commit_ts in dict.fromkeys([source.commit_ts, *earlier_commits]):
        if commit_ts == 0:
            continue  # Nothing existed before the first commit.
        source_at_commit = replace(source, commit_ts=commit_ts)
        with suppress(TrimmedError):
            if await _has_framework_attribute(source_at_commit, decoder):
                return True
            paths = await decoder.paths(source_at_commit)
            if paths and await _decodes_as_conversation(source_at_commit, decoder, paths):
                return True
    return False


@for_both_clients
async def framework_keys(
    client: AsyncStatehouse, agent_id: str, keys: Sequence[str], at: int
) -> set[str]:
    """Return those of some keys that are an integration's, given that they existed at a commit.

    Callers hide these keys. If the agent cannot be read, its keys count as the application's, so
    that nothing is hidden by mistake.
    """
    found = {key for key in keys if is_framework_key(agent_id, key, framework=None)}
    with suppress(NotFoundError, PermissionDeniedError):
        for decoder in installed():
            keys_in_layout = {key for key in keys if decoder.owns(agent_id, key)}
            if not keys_in_layout:
                continue
            latest: Any = await client.as_of(None, agent_id)
            source = Source(client=client, agent_id=agent_id, commit_ts=latest.commit_ts)
            if await is_written_by(source, decoder, at):
                found |= keys_in_layout
    return found


async def _has_framework_attribute(source: Source, decoder: Decoder) -> bool:
    try:
        attributes = await source.client.get_attributes(source.agent_id, at=source.commit_ts)
    except TrimmedError:
        return False
    return decoder.framework in attributes.get(FRAMEWORK, ())


async def _decodes_as_conversation(source: Source, decoder: Decoder, paths: list[str]) -> bool:
    """Return whether the latest steps of an agent's first conversation look like real ones."""
    # One plausible step is enough, so that a damaged record does not hide a whole thread. A step is
    # plausible unless it has messages and none of them is recognized. For example, an application's
    # own {"sku": 7} under a session's key decodes only as a message with the role "unknown", so it
    # is rejected, while {"role": "user", "content": "Hi"} is accepted.
    conversation = await decoder.read(source, paths, paths[0], _STEPS_EXAMINED, None)
    for step in conversation.steps:
        if not step.messages:
            return True
        if any(_is_recognized(message) for message in step.messages):
            return True
    return False


def _is_recognized(message: Message) -> bool:
    """Return whether a message has a known role, or is unreadable for an ordinary reason."""
    if isinstance(message.text, Placeholder):
        # A real message may be encrypted or erased, but is not malformed.
        return message.text.reason != "malformed"
    return message.role != "unknown"
