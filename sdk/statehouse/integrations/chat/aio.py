"""The chat for asyncio."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Self, Unpack

from statehouse import AsyncTransaction, StateResult
from statehouse._toolkit.reruns import Replacements
from statehouse._values import callbacks
from statehouse.integrations._base.clients import ClientOrUrl, ClientOwner, Clients
from statehouse.integrations.chat.log import ChatCommit, ChatPage, MessageLog, checked_id
from statehouse.integrations.chat.rerun import deciding, without_tags
from statehouse.integrations.chat.step import BaseStep
from statehouse.integrations.chat.step_reads import notes_caller
from statehouse.models import ReplayEvent, Rerun, SearchHit
from statehouse.models.events import WriteFields


class AsyncChatStep(BaseStep):
    """A `ChatStep` for asyncio. Concurrent tasks, such as parallel tool calls, may share one."""

    @notes_caller
    async def get(
        self, agent_id: str, key: str, default: Any = None, *, namespace: str | None = None
    ) -> Any:
        """Read a value, and record its version. See `ChatStep.get`."""
        record = await self._get_state(self._clients.aio, agent_id, key, namespace)
        return record.value if record.exists else default

    @notes_caller
    async def get_state(
        self, agent_id: str, key: str, *, namespace: str | None = None
    ) -> StateResult:
        """Read a record, and record its version. See `ChatStep.get_state`."""
        return await self._get_state(self._clients.aio, agent_id, key, namespace)

    @notes_caller
    async def search(
        self, agent_id: str, query: str, *, namespace: str | None = None, **options: Any
    ) -> list[SearchHit]:
        """Search an agent, and record the hits. See `ChatStep.search`."""
        return await self._search(self._clients.aio, agent_id, query, namespace, options)

    async def commit(self) -> ChatCommit:
        """Commit the step. See `ChatStep.commit`."""
        return await self._commit(self._clients.aio)

    async def __aenter__(self) -> Self:
        self._follow(self._clients.config)
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        await self._exit(self._clients.aio, error)


class AsyncChat(ClientOwner):
    """A `Chat` for asyncio, with the same arguments."""

    def __init__(
        self,
        chat_id: str,
        client: ClientOrUrl = None,
        *,
        erase_on_delete: bool = False,
        metadata: Mapping[str, Any] | None = None,
        tags: Sequence[str] | None = None,
        **options: Any,
    ) -> None:
        self._log = MessageLog(checked_id(chat_id), erase_on_delete, metadata, tags)
        self._clients = Clients(client, **options)

    @property
    def agent_id(self) -> str:
        """The agent that stores the messages."""
        return self._log.agent_id

    async def messages(self, limit: int | None = None) -> list[Any]:
        """Read the messages, oldest first. See `Chat.messages`."""
        return await self._log.messages(self._client, limit)

    async def read(self, limit: int | None = None, *, before: str | None = None) -> ChatPage:
        """Read messages with their keys. See `Chat.read`."""
        return await self._log.page(self._client, limit, before)

    async def append(
        self, *messages: Any, after: str | None = None, **metadata: Unpack[WriteFields]
    ) -> ChatCommit:
        """Append messages in one commit. See `Chat.append`."""
        step = self.step(after=after, **metadata)
        step.append(*messages)
        return await step.commit()

    def step(self, *, after: str | None = None, **metadata: Unpack[WriteFields]) -> AsyncChatStep:
        """Begin a step, for `async with`. See `Chat.step`."""
        return AsyncChatStep(self._clients, self._log, after, **metadata)

    async def rerun(
        self,
        commits: Iterable[int | ReplayEvent],
        fn: Callable[[AsyncChatStep, ReplayEvent], Awaitable[Any]],
        *,
        replace: Replacements | None = None,
        live: Iterable[str] = (),
        concurrency: int = 1,
        progress: Callable[[int, int], object] | None = None,
    ) -> list[Rerun]:
        """Run an async function on what past steps saw. See `Chat.rerun`."""
        callbacks.check_function(fn, "fn", is_awaited=True)
        chat = self._clients.namespace, self.agent_id

        async def decide(tx: AsyncTransaction, event: ReplayEvent) -> Any:
            step = self.step()
            with deciding(step, chat, tx, event):
                return await fn(step, event)

        runs = await self._client.rerun(
            commits, decide, replace=replace, live=live, concurrency=concurrency, progress=progress
        )
        return [without_tags(run, chat) for run in runs]

    async def pop(self) -> Any:
        """Remove the last message, and return it or None. See `Chat.pop`."""
        return await self._log.pop(self._client)

    async def finish_erasures(self) -> None:
        """Erase what an interrupted `pop` has left in history. See `Chat.finish_erasures`."""
        await self._log.finish_erasures(self._client)

    async def delete(self) -> None:
        """Remove the chat. See `Chat.delete`."""
        await self._log.clear(self._client, "chat deleted")
