"""The interface of decoders, and the list of those that are installed."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from functools import cache
from pkgutil import resolve_name
from typing import Any, Final

from statehouse._shared.threads import wait_for_thread
from statehouse._values.names import NAMES
from statehouse.conversations.model import Conversation, Interrupt, Message, Step, Thread
from statehouse.conversations.source import Source
from statehouse.conversations.tagging import LABELS, Labels, ThreadStatus
from statehouse.models.events import Metadata

_ENTRY_POINT_GROUP: Final = "statehouse.decoders"

_BUILT_IN: Final = (
    "statehouse.integrations.langgraph.decoder.thread:LangGraphDecoder",
    "statehouse.integrations.chat.decoder:ChatDecoder",
    "statehouse.integrations.openai_agents.decoder:OpenAIAgentsDecoder",
    "statehouse.integrations.google_adk.decoder:GoogleAdkDecoder",
    "statehouse.integrations.claude.decoder:ClaudeDecoder",
    "statehouse.integrations.pydantic_ai.decoder:PydanticAIDecoder",
)


class Decoder(ABC):
    """Reads the data of one integration. Stored data is untrusted.

    Register a subclass as an entry point in the group `statehouse.decoders`. It is created once,
    without arguments, and must import without its framework.

    Attributes:
        framework: The value of `Conversation.framework`.
        hides_bookkeeping: Whether its commits without steps count as decoded, so that a replay
            leaves them out. Otherwise a replay shows their keys.
        turns_overlap: Whether the steps of concurrent turns interleave, so that only their
            `run_id` tells them apart.
    """

    framework: str
    hides_bookkeeping: bool = True
    turns_overlap: bool = False

    @abstractmethod
    def owns(self, agent_id: str, key: str) -> bool:
        """Return whether a key is the integration's, given that the integration wrote the agent."""

    @abstractmethod
    async def paths(self, source: Source) -> list[str]:
        """Return the conversations in an agent; none if the integration did not write it."""

    @abstractmethod
    async def read(
        self, source: Source, paths: list[str], path: str, limit: int | None, before: str | None
    ) -> Conversation:
        """Read one page of a conversation."""

    @abstractmethod
    async def steps(
        self, source: Source, commits: Mapping[int, Sequence[str]]
    ) -> dict[int, list[Step]]:
        """Return the steps of commits, given the keys that each wrote."""

    async def unshown_state(self, source: Source, path: str) -> Mapping[str, Sequence[Any]]:
        """Return, by name, the values that the framework would load but `read` leaves out."""
        return {}

    async def assumes_reducer(self, source: Source, path: str) -> bool:
        """Return whether `read` guesses how the application's code combines the latest messages."""
        return False

    def calling_steps(self, write: Metadata, steps: Sequence[Step]) -> Sequence[Step]:
        """Return which steps of a commit can have made a write that links to that commit."""
        return steps

    def steps_wrote_other_keys(self, commit: Metadata) -> bool:
        """Return whether a commit's steps also wrote those of its keys that `owns` rejects."""
        return True

    def redacted(self, key: str, value: Any) -> Any:
        """Return a stored value for display, without the credentials in a run's metadata.

        It is called for every record with `metadata` in its key or value, whichever agent has it.
        The value may be a `Preview`.
        """
        return value

    async def thread_id(self, source: Source) -> str:
        """Return the framework's id of the thread in an agent. Called for every listed thread."""
        return source.agent_id

    async def opening(self, source: Source, path: str) -> Sequence[Message]:
        """Return the first few messages, for the title. Called for every listed thread."""
        return ()

    async def resume_code(
        self, source: Source, thread: Thread, questions: Sequence[Interrupt]
    ) -> str:
        """Return Python code that resumes a waiting or failed thread. Quote data with `repr`."""
        return ""

    async def labels(self, source: Source) -> Labels | None:
        """Return all metadata and tags of a thread, or None if `tag_thread` has stored them."""
        return None

    async def status(self, source: Source, tagged: ThreadStatus | None) -> ThreadStatus | None:
        """Return the status of a thread whose attributes have one, or have overflowed."""
        return tagged


@cache
def installed() -> tuple[Decoder, ...]:
    """Return the built-in decoders, then those of other packages. The first that matches wins."""
    from importlib.metadata import entry_points  # Slow to import.

    registered = wait_for_thread(lambda: entry_points(group=_ENTRY_POINT_GROUP))
    names = [*_BUILT_IN, *sorted(entry.value for entry in registered)]
    return tuple(resolve_name(name)() for name in names)


def decoder_of(framework: str | None) -> Decoder | None:
    """Return a framework's decoder, if one is installed."""
    return next((decoder for decoder in installed() if decoder.framework == framework), None)


def is_framework_key(agent_id: str, key: str, framework: str | None) -> bool:
    """Return whether a key belongs to the integration that wrote an agent, if one did.

    Args:
        agent_id: The agent.
        key: The key.
        framework: The agent's framework, as in its `Conversation`, or None if it has none.
    """
    decoder = decoder_of(framework)
    return key.startswith((NAMES, LABELS)) or bool(decoder and decoder.owns(agent_id, key))


def fits_any_layout(agent_id: str, key: str) -> bool:
    """Return whether a key could be an integration's. An application can use the same names."""
    return any(is_framework_key(agent_id, key, decoder.framework) for decoder in installed())
