"""Decides whether an integration wrote an agent. The names of its keys never prove that.

The `framework` attribute does. An agent can lack it, as when only its keys were copied, and then
its values must decode as a conversation.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from statehouse.conversations.clients import Client, for_both_clients, resolved
from statehouse.conversations.decoders import Decoder, installed, is_framework_key
from statehouse.conversations.model import Message, Placeholder
from statehouse.conversations.source import Source
from statehouse.conversations.tagging import FRAMEWORK
from statehouse.errors import NotFoundError, PermissionDeniedError, TrimmedError

_STEPS_EXAMINED: Final = 8


async def detect(source: Source) -> tuple[Decoder | None, list[str]]:
    """Return the decoder of an agent and its conversations, if it has any."""
    for decoder in installed():
        paths = await decoder.paths(source)
        if paths and (await _is_tagged(source, decoder) or await _decodes(source, decoder, paths)):
            return decoder, paths
    return None, []


async def is_written_by(source: Source, decoder: Decoder, *earlier: int) -> bool:
    """Return whether an agent is an integration's, or was at one of some earlier commits."""
    for at in dict.fromkeys(filter(None, (source.commit_ts, *earlier))):
        then = replace(source, commit_ts=at)
        with suppress(TrimmedError):
            if await _is_tagged(then, decoder):
                return True
            if (paths := await decoder.paths(then)) and await _decodes(then, decoder, paths):
                return True
    return False


@for_both_clients
async def framework_keys(client: Client, agent_id: str, keys: Sequence[str], at: int) -> set[str]:
    """Return which of the keys that an agent had at a commit are an integration's.

    If that cannot be checked, they count as the application's, and so are shown.
    """
    found = {key for key in keys if is_framework_key(agent_id, key, None)}
    with suppress(NotFoundError, PermissionDeniedError):
        for decoder in installed():
            if fitting := {key for key in keys if decoder.owns(agent_id, key)}:
                pinned: Any = client.as_of(None, agent_id)
                source = Source(client, agent_id, (await resolved(pinned)).commit_ts)
                found |= fitting if await is_written_by(source, decoder, at) else set()
    return found


async def _is_tagged(source: Source, decoder: Decoder) -> bool:
    with suppress(TrimmedError):
        reply = source.client.get_attributes(source.agent_id, at=source.commit_ts)
        return decoder.framework in (await resolved(reply)).get(FRAMEWORK, ())
    return False


async def _decodes(source: Source, decoder: Decoder, paths: list[str]) -> bool:
    steps = (await decoder.read(source, paths, paths[0], _STEPS_EXAMINED, None)).steps
    return any(not step.messages or any(map(_is_recognized, step.messages)) for step in steps)


def _is_recognized(message: Message) -> bool:
    if isinstance(message.text, Placeholder):
        return message.text.reason != "malformed"
    return message.role != "unknown"
