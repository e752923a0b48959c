"""Selects the decoder for an agent, and implements the client's conversation methods."""

from collections.abc import Mapping, Sequence
from typing import Final, Protocol

from statehouse._calls import history
from statehouse._session.session import Session
from statehouse._values.names import NAMES
from statehouse._values.parts import PARTS
from statehouse._wire import requests
from statehouse.conversations.model import Conversation, DecodedCommit, Framework, Step
from statehouse.conversations.source import Source
from statehouse.errors import NotFoundError
from statehouse.integrations.claude.decoder import ClaudeDecoder
from statehouse.integrations.google_adk.decoder import GoogleAdkDecoder
from statehouse.integrations.langgraph.decoder.thread import LangGraphDecoder
from statehouse.integrations.openai_agents.decoder import OpenAIAgentsDecoder
from statehouse.integrations.pydantic_ai.decoder import PydanticAIDecoder
from statehouse.models.state import At

_PATHS_IN_ERROR_MAX: Final = 5

_DECODED_ONLY_WITH_STEPS: Final = ("google-adk", "pydantic-ai")
"""For these frameworks, commits without steps, such as changes of state or title, are omitted."""


class Decoder(Protocol):
    """Reads the data of one integration."""

    framework: Framework

    def owns(self, agent_id: str, key: str) -> bool:
        """Return whether a key's name fits the integration's layout."""

    async def paths(self, source: Source) -> list[str]:
        """Return the conversations in an agent; none if the integration did not write it."""

    async def read(
        self, source: Source, paths: list[str], path: str, limit: int | None, before: str | None
    ) -> Conversation:
        """Read one page of a conversation."""

    async def steps(
        self, source: Source, commits: Mapping[int, Sequence[str]]
    ) -> dict[int, list[Step]]:
        """Return the steps of commits, given the keys that each wrote."""


DECODERS: Final[tuple[Decoder, ...]] = (
    LangGraphDecoder(),
    OpenAIAgentsDecoder(),
    GoogleAdkDecoder(),
    ClaudeDecoder(),
    PydanticAIDecoder(),
)


def is_framework_key(agent_id: str, key: str, framework: Framework | None = None) -> bool:
    """Return whether a key's name fits the layout of a framework's integration, or of any."""
    return key.startswith((PARTS, NAMES)) or any(
        decoder.owns(agent_id, key)
        for decoder in DECODERS
        if framework in (None, decoder.framework)
    )


async def _source(
    session: Session, namespace: str, agent_id: str, at: At | None, stale: bool
) -> Source:
    head = await history.resolve(session, requests.resolve(namespace, agent_id, at, stale=stale))
    return Source(session, namespace, agent_id, head.commit_ts, stale)


async def _detect(source: Source) -> tuple[Decoder | None, list[str]]:
    for decoder in DECODERS:
        if paths := await decoder.paths(source):
            return decoder, paths
    return None, []


async def list_paths(
    session: Session, namespace: str, agent_id: str, at: At | None, stale: bool
) -> list[str]:
    """Return the paths of an agent's conversations."""
    return (await _detect(await _source(session, namespace, agent_id, at, stale)))[1]


async def read(
    session: Session,
    namespace: str,
    agent_id: str,
    at: At | None,
    path: str | None,
    limit: int | None,
    before: str | None,
    stale: bool,
) -> Conversation:
    """Read one page of a conversation."""
    source = await _source(session, namespace, agent_id, at, stale)
    decoder, paths = await _detect(source)
    if decoder is None:
        raise NotFoundError(
            f"agent {agent_id!r} has no conversation at commit_ts {source.commit_ts}; only the"
            " framework integrations write conversations"
        )
    if path is None:
        path = paths[0] if len(paths) == 1 else ""
    if path not in paths:
        raise NotFoundError(
            f"agent {agent_id!r} has no conversation {path!r}; pass one of list_conversations() as"
            f" path, such as {', '.join(map(repr, paths[:_PATHS_IN_ERROR_MAX]))}"
        )
    return await decoder.read(source, paths, path, limit, before)


async def decode_commits(
    session: Session,
    namespace: str,
    agent_id: str,
    commits: Mapping[int, Sequence[str]],
    stale: bool,
) -> dict[int, DecodedCommit]:
    """Decode the commits that an integration made, given the keys that each wrote."""
    decoded: dict[int, DecodedCommit] = {}
    for decoder in DECODERS:
        keys_by_commit = {
            commit_ts: decoder_keys
            for commit_ts, keys in commits.items()
            if commit_ts not in decoded
            and (decoder_keys := [key for key in keys if decoder.owns(agent_id, key)])
        }
        if not keys_by_commit:
            continue
        source = await _source(session, namespace, agent_id, None, stale)
        steps = await decoder.steps(source, keys_by_commit)
        decoded |= {
            commit_ts: DecodedCommit(
                decoder.framework, tuple(keys), tuple(steps.get(commit_ts, ()))
            )
            for commit_ts, keys in keys_by_commit.items()
            if commit_ts in steps or decoder.framework not in _DECODED_ONLY_WITH_STEPS
        }
    return dict(sorted(decoded.items()))
