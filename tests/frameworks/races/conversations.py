"""The scenes of chats and of the other frameworks' sessions.

The state is the tuple of a conversation's markers. Each call opens the conversation anew.
"""

from types import SimpleNamespace
from typing import ClassVar

from agents.memory import OpenAIResponsesCompactionSession
from google.adk.errors.already_exists_error import AlreadyExistsError
from google.adk.errors.session_not_found_error import SessionNotFoundError
from google.adk.events.event import Event
from google.genai.types import Content, Part
from pydantic_ai.conversation import Conversation as PydanticConversation
from pydantic_ai.conversation_store import ConversationConflict
from pydantic_ai.messages import ModelRequest, UserPromptPart
from statehouse.integrations.chat import AsyncChat
from statehouse.integrations.claude import StatehouseSessionStore
from statehouse.integrations.google_adk import StatehouseSessionService
from statehouse.integrations.google_adk.sessions import StaleSessionError
from statehouse.integrations.openai_agents import StatehouseSession
from statehouse.integrations.pydantic_ai import StatehouseConversationStore

from tests.frameworks.races.model import Call, Scene, markers, unchanged

HISTORY = ("m1", "m2", "m3")


class Conversation(Scene):
    """A subclass supplies `read`, `_append` and `_delete`."""

    is_fenced = True
    """Whether a turn fails if the conversation was deleted after the turn had read it."""

    async def set_up(self):
        await self._append(*HISTORY)
        return HISTORY

    async def go_on(self, state, _possible_states):
        await self._append("next")
        return (*state, "next")

    def turn(self):
        def step(state, loaded):
            is_deleted = not state and loaded != ()
            return [] if is_deleted and self.is_fenced else [(*state, "new")]

        return Call(lambda: self._append("new"), step, is_repeatable=False)

    def delete(self):
        return Call(self._delete, lambda _state, _result: [()], self.if_erasing(*HISTORY))

    async def _append(self, *names):
        """Load the conversation, add these messages, and return the markers that it had."""
        raise NotImplementedError

    async def _delete(self):
        raise NotImplementedError


class Chat(Conversation):
    async def read(self):
        return markers(await self._open().messages())

    def pop(self):
        async def run():
            return markers(await self._pop())

        def step(state, popped):
            return [state[:-1]] if popped == state[-1:] else []

        def erases(popped, _state):
            return self.if_erasing(*popped)

        return Call(run, step, erases, is_repeatable=False, reports_its_effect=True)

    def _open(self, name="chat", **options):
        return AsyncChat(name, self.client, erase_on_delete=self.erase, **options)

    async def _append(self, *names, chat=None):
        chat = chat or self._open()
        loaded = markers(await chat.messages())
        await chat.append(*[{"role": "user", "content": self.text(name)} for name in names])
        return loaded

    async def _delete(self):
        await self._open().delete()

    async def _pop(self):
        return await self._open().pop()


class OpenAISession(Chat):
    """A summary repeats the markers of all that it replaces, so compaction changes no state."""

    def compact(self):
        async def summarize(**request):
            return SimpleNamespace(output=_summary(request["input"], self), usage=None)

        async def run():
            model = SimpleNamespace(responses=SimpleNamespace(compact=summarize))
            session = OpenAIResponsesCompactionSession(
                "chat", self._open(), client=model, compaction_mode="input"
            )
            await session.run_compaction({"force": True})

        return Call(run, unchanged)

    def compact_automatically(self):
        """Make the two calls with which the SDK compacts after a run."""

        async def run():
            snapshot = await self._open()._get_compaction_snapshot(20)
            if snapshot.items:
                await snapshot.replace_suffix(0, _summary(snapshot.items, self))

        return Call(run, unchanged)

    def _open(self, name="chat", **options):
        return StatehouseSession(name, self.client, erase_on_delete=self.erase, **options)

    async def _delete(self):
        await self._open().clear_session()

    async def _pop(self):
        return await self._open().pop_item()


def _summary(items, scene):
    text = " ".join(map(scene.text, dict.fromkeys(markers(items))))
    return [{"role": "assistant", "content": text or "Nothing was said."}]


class OpenAISessionWithFork(OpenAISession):
    """Each read also checks that the session has kept its user, and its fork a message."""

    def __init__(self, node, namespace, *, erase=False, items=3):
        super().__init__(node, namespace, erase=erase)
        self._history = tuple(f"m{number}" for number in range(items))

    async def set_up(self):
        await self._append(*self._history, chat=self._open(metadata={"user_id": "ada"}))
        await self.client.fork("openai-agents/chat", "openai-agents/fork")
        await self._append("own", chat=self._open("fork"))
        return self._history

    async def read(self):
        assert "ada" in str(await self.client.get_attributes("openai-agents/chat")), "no user"
        assert "own" in markers(await self._open("fork").messages(limit=1)), "the fork is empty"
        # A long session is compacted in several commits, so items may stand beside their summary.
        return tuple(dict.fromkeys(await super().read()))


class AdkSession(Conversation):
    errors = (AlreadyExistsError, SessionNotFoundError, StaleSessionError)
    _names: ClassVar = {"app_name": "app", "user_id": "ada", "session_id": "chat"}

    async def read(self):
        session = await self._open().get_session(**self._names)
        return markers(session and session.events)

    def _open(self):
        return StatehouseSessionService(self.client, erase_on_delete=self.erase)

    async def _append(self, *names):
        service = self._open()
        session = await service.get_session(**self._names)
        session = session or await service.create_session(**self._names)
        loaded = markers(session.events)
        content = Content(role="user", parts=[Part(text=self.text(name)) for name in names])
        event = Event(author="user", invocation_id=names[0], content=content)
        await service.append_event(session, event)
        return loaded

    async def _delete(self):
        await self._open().delete_session(**self._names)


class ClaudeSession(Conversation):
    _key: ClassVar = {"project_key": "project", "session_id": "chat"}

    async def read(self):
        return markers(await self._open().load(self._key))

    def _open(self):
        return StatehouseSessionStore(self.client, erase_on_delete=self.erase)

    async def _append(self, *names):
        store = self._open()
        loaded = markers(await store.load(self._key))
        entries, parent = [], loaded[-1] if loaded else None
        for name in names:
            message = {"role": "user", "content": self.text(name)}
            entries.append({"type": "user", "uuid": name, "parentUuid": parent, "message": message})
            parent = name
        await store.append(self._key, entries)
        return loaded

    async def _delete(self):
        await self._open().delete(self._key)


class ClaudeSubagent(ClaudeSession):
    is_fenced = False
    _key = ClaudeSession._key | {"subpath": "subagents/first"}


class PydanticSession(Conversation):
    errors = (ConversationConflict,)

    async def read(self):
        conversation = await self._open().load("chat")
        return markers(conversation and conversation.messages)

    def _open(self):
        return StatehouseConversationStore(self.client, erase_on_delete=self.erase)

    async def _append(self, *names):
        store = self._open()
        conversation = await store.load("chat") or PydanticConversation(conversation_id="chat")
        loaded = markers(conversation.messages)
        for name in names:
            conversation.messages.append(ModelRequest(parts=[UserPromptPart(self.text(name))]))
        await store.save(conversation)
        return loaded

    async def _delete(self):
        await self._open().delete("chat")
