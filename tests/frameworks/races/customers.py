"""The scene of `forget` and `expire`: Ada's chat and memory, and what Bob does meanwhile."""

from datetime import UTC, datetime
from typing import NamedTuple

from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.forgetting import _expiry, forget
from statehouse.integrations.chat import AsyncChat
from statehouse.integrations.langgraph import StatehouseStore

from statehouse import StatehouseError
from tests.frameworks.races.model import Call, Scene, Then, markers
from tests.helpers.waiting import TIMEOUT_S

HISTORY = ("m1", "m2")
MEMORIES = ("memories", "ada")


class State(NamedTuple):
    chat: tuple = HISTORY
    fork: tuple = ()
    memories: tuple = ("fact",)


class Customer(Scene):
    """Bob's only message is the marker `bob`. No procedure may ever take it away."""

    async def set_up(self):
        await self._append("chat", "ada", *HISTORY)
        await StatehouseStore(self.client).aput(MEMORIES, "key", {"text": self.text("fact")})
        self._idle_since = datetime.now(UTC)
        return State()

    async def read(self):
        return State(
            markers(await AsyncChat("chat", self.client).messages()),
            markers(await AsyncChat("fork", self.client).messages()),
            markers(await StatehouseStore(self.client).asearch(MEMORIES)),
        )

    async def go_on(self, state, _possible_states):
        await self._append("chat", "ada", "next")
        return state._replace(chat=(*state.chat, "next"))

    # -- Calls

    def forget(self):
        async def run():
            whose = {"metadata": {"user_id": "ada"}, "memories": [MEMORIES]}
            await forget(self.client, **whose, reason="request", timeout=TIMEOUT_S)

        def step(state, _result):
            for smaller in _with_one_erasure(state):
                if smaller != state:
                    yield Then(smaller, step)
            if not {*HISTORY, "fact"} & {*state.chat, *state.fork, *state.memories}:
                yield state

        return Call(run, step, (*HISTORY, "fact"))

    def expire(self):
        async def run():
            plan = await _expiry.preview(
                self.client, self._idle_since, ThreadFilter(), _ignore, erase=self.erase
            )
            done = await _expiry.expire(
                self.client, plan, _ignore, wait_s=0, actor="", reason="old"
            )
            if done.failed:
                raise StatehouseError(done.failed[0][1])
            return len(done.threads)

        def step(state, expired):
            if expired == 0:
                yield state
            if expired == 1 and state.chat == HISTORY and not (self.erase and state.fork):
                yield state._replace(chat=())

        return Call(run, step, lambda expired, _state: self.if_erasing(*HISTORY) * expired)

    def own_turn(self):
        return self._turn("ada", "new")

    def bobs_turn(self):
        return self._turn("bob", "bob")

    def bobs_fork(self):
        """Bob continues a shared chat in a fork of his own."""

        async def run():
            await self.client.fork("chat/chat", "chat/fork")
            return await self._append("fork", "bob", "bob")

        def fork(state, _result):
            return [Then(state._replace(fork=state.chat), append)]

        def append(state, _result):
            return [state._replace(fork=(*state.fork, "bob"))]

        return Call(run, fork, is_repeatable=False)

    def _turn(self, user, name):
        def load(state, loaded):
            if loaded == state.chat:
                yield Then(state, appending_after(state.chat))

        def appending_after(loaded):
            def step(state, _result):
                # Another turn may have appended since the load, but nothing may have been erased.
                if state.chat[: len(loaded)] == loaded:
                    yield state._replace(chat=(*state.chat, name))

            return step

        return Call(lambda: self._append("chat", user, name), load, is_repeatable=False)

    async def _append(self, chat_id, user, *names):
        chat = AsyncChat(chat_id, self.client, metadata={"user_id": user})
        loaded = markers(await chat.messages())
        await chat.append(*[{"role": "user", "content": self.text(name)} for name in names])
        return loaded


def _with_one_erasure(state):
    """Yield the states after each commit that `forget` may make."""
    bobs_part = ("bob",) if "bob" in state.fork else ()
    yield state._replace(memories=())
    if not bobs_part:
        yield state._replace(fork=())
    if "bob" not in state.chat:
        # A fork loses what it has inherited.
        yield state._replace(chat=(), fork=bobs_part)


def _ignore(_progress):
    pass
