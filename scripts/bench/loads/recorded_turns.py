"""Replays the calls of a support agent's turns, without LangGraph.

The real agent costs its own process more than it costs the leader, so on a small machine it cannot
saturate one. This records the calls of one conversation, and sends them again for many others, with
other names and commit numbers. A call waits for the replies that preceded it in the recording, and
its reply must have as many rows as the recorded one.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count, cycle
from typing import Any, Final
from unittest.mock import patch

from statehouse._client.calls.transactions.commit import PendingCommit
from statehouse._client.session.methods import METHODS
from statehouse._client.session.session import Session
from statehouse._client.transport.aio_exchange import AsyncExchange
from statehouse._client.transport.framing import FIELDS

from scripts.bench.loads.generators import Window, closed_loop, open_loop
from scripts.bench.loads.langgraph import MESSAGES_PER_TURN, MODEL_S, backend, connect
from scripts.bench.loads.support_agent import (
    KEPT_MESSAGES,
    TURNS_PER_SUMMARY,
    SupportAgents,
    customer,
)

CONNECTIONS: Final = 4
"""As of so many application processes."""
MODEL: Final = "model"
_METHOD_OF_FIELD: Final = {field: method for method, field in FIELDS.items()}
_RECORDED_CUSTOMER: Final = customer(0).encode()
_AFTER_ALL_COMMITS: Final = 2**64 - 1
"""A query with this `values_after` asks for no values."""
_FILLING_TURNS: Final = KEPT_MESSAGES // MESSAGES_PER_TURN + 1
"""After these, a thread has as many messages as after a summary."""
PREPARED_TURNS_MAX: Final = _FILLING_TURNS + TURNS_PER_SUMMARY
"""How much of the recording `prepare` may use up."""


@dataclass(eq=False)
class _Call:
    """A call to the cluster, or to the model."""

    method: str
    request: bytes = b""
    commit_ts: int = 0
    """The commit that it made, or at which it read."""
    rows: int = 0


_Turn = list[_Call]
"""Each call appears twice: where it starts, and where it ends."""


def _row_count(response: Any) -> int:
    return len(getattr(response, "records", ())) + len(getattr(response, "results", ()))


class _Recorder:
    """Collects the calls of this process into turns."""

    def __init__(self) -> None:
        self.turns: list[_Turn] = []
        self._problem = ""

    async def record(self, work: Callable[[], Awaitable[object]], agents: SupportAgents) -> None:
        turn: _Turn = []
        send, wait = AsyncExchange.call, agents.model.wait

        def recording_send(
            exchange: Any, field: str, request: Any, *limits: float, **_options: bool
        ) -> Any:
            # Without the options, a large reply also arrives in one message.
            encoded = request if isinstance(request, bytes) else request.SerializeToString()
            call = _Call(_METHOD_OF_FIELD[field], encoded)
            turn.append(call)

            def end(future: asyncio.Future[Any]) -> None:
                reply = future.result()
                if not reply.HasField(field):
                    self._problem = f"a call was not answered in one message: {reply}"
                response = getattr(reply, field)
                call.commit_ts = response.commit_ts if field == "commit" else response.served_at
                call.rows = _row_count(response)
                turn.append(call)

            future = send(exchange, field, request, *limits)
            future.add_done_callback(end)
            return future

        async def recording_wait(_model: Any) -> None:
            turn.append(call := _Call(MODEL))
            await wait()
            turn.append(call)

        with (
            patch.object(AsyncExchange, "call", recording_send),
            patch.object(type(agents.model), "wait", recording_wait),
        ):
            await work()
        if self._problem or not any(call.method == "Commit" for call in turn):
            raise RuntimeError(f"the recording failed: {self._problem or 'it has no commit'}")
        self.turns.append(turn)


async def _record(endpoint: dict[str, Any], turns: int, durability: str) -> list[_Turn]:
    """Record the writing of a customer's profile, and then that many turns."""
    recorder = _Recorder()
    # The client that replays a read decides whether a follower may serve it.
    async with backend(endpoint | {"follower_reads": False}) as persistence:
        agents = SupportAgents(persistence, 1)
        await agents.write_faq()
        await recorder.record(agents.write_profiles, agents)
        for _ in range(turns):
            await recorder.record(partial(agents.one_turn_each, durability), agents)
    return recorder.turns


class _Conversation:
    """Repeats the recording for another customer."""

    def __init__(self, number: int, session: Session, turns: list[_Turn]) -> None:
        self.number = number
        # Of the same length, so that it can replace the name within encoded messages.
        self._customer = b"c%0*d" % (len(_RECORDED_CUSTOMER) - 1, number)
        self._session = session
        self.turns_left = turns[::-1]
        self._commit_numbers = {0: 0, _AFTER_ALL_COMMITS: _AFTER_ALL_COMMITS}
        """The commit_ts that corresponds to each recorded one."""

    async def turn(self) -> None:
        if not self.turns_left:
            raise RuntimeError("a conversation has used up the recording; lower --seconds")
        started: dict[_Call, asyncio.Task[None]] = {}
        for call in self.turns_left.pop():
            if call in started:
                await started[call]
            else:
                started[call] = asyncio.create_task(self._make(call))

    async def _make(self, call: _Call) -> None:
        if call.method == MODEL:
            await asyncio.sleep(MODEL_S)
            return
        encoded = call.request.replace(_RECORDED_CUSTOMER, self._customer)
        request = METHODS[call.method].request.FromString(encoded)
        if call.method == "Commit":
            responses = [await self._commit(request)]
            commit_ts = responses[0].commit_ts
        else:
            responses = await self._read(call.method, request)
            commit_ts = responses[0].served_at
        if (rows := sum(map(_row_count, responses))) != call.rows:
            raise RuntimeError(f"{call.method} returned {rows} rows instead of {call.rows}")
        numbers = self._commit_numbers
        numbers[call.commit_ts] = max(commit_ts, numbers.get(call.commit_ts, 0))

    async def _commit(self, request: Any) -> Any:
        numbers = self._commit_numbers
        request.ClearField("op_id")
        request.read_at = numbers[request.read_at]
        request.metadata.caused_by[:] = [numbers[cause] for cause in request.metadata.caused_by]
        for precondition in request.preconditions:
            if precondition.HasField("unchanged_since"):
                precondition.unchanged_since = numbers[precondition.unchanged_since]
        for observation in request.observations:
            observation.read_at = numbers[observation.read_at]
        commit = PendingCommit(self._session, [request.SerializeToString()])
        try:
            return await commit.send()
        finally:
            commit.finish()

    async def _read(self, method: str, request: Any) -> list[Any]:
        for query in getattr(request, "queries", ()):
            query.values_after = self._commit_numbers[query.values_after]
        if method in ("Get", "GetMany"):
            return [await self._session.unary(method, request)]
        return await self._session.collect(request)


class RecordedTurns:
    """Conversations that each take one turn at a time. Latencies include the model's time."""

    def __init__(self, turns: list[_Turn], sessions: list[Session], conversations: int) -> None:
        self._turns = turns
        self._sessions = cycle(sessions)
        self._numbers = count(1)
        self._conversations: list[_Conversation] = []
        self._count = conversations

    async def prepare(self, turns_min: int) -> None:
        """Replace the conversations that have fewer turns left, and fill the new threads."""
        kept = [each for each in self._conversations if len(each.turns_left) >= turns_min]
        new = [
            _Conversation(next(self._numbers), next(self._sessions), self._turns)
            for _ in range(self._count - len(kept))
        ]
        await asyncio.gather(*map(_fill, new))
        self._conversations = kept + new

    async def take_turns(self, turns: int, follower_reads: bool) -> None:
        """Run this many turns of every conversation, without a pause."""

        async def run(conversation: _Conversation) -> None:
            conversation._session._follower_reads = follower_reads
            for _ in range(turns):
                await conversation.turn()

        await asyncio.gather(*map(run, self._conversations))

    async def saturate(self, window: Window) -> list[float]:
        """Run all conversations without a pause."""
        return await closed_loop((each.turn for each in self._conversations), window)

    async def at_rate(self, window: Window, per_s: float) -> list[float]:
        """Start turns at a fixed rate. The wait for an idle conversation counts as latency."""
        idle: asyncio.Queue[_Conversation] = asyncio.Queue()
        for conversation in self._conversations:
            idle.put_nowait(conversation)

        async def turn() -> None:
            conversation = await idle.get()
            await conversation.turn()
            idle.put_nowait(conversation)

        return await open_loop(turn, window, 1 / per_s)


async def _fill(conversation: _Conversation) -> None:
    # The profile comes first. The threads differ in length, so that they summarize in turn.
    for _ in range(1 + _FILLING_TURNS + conversation.number % TURNS_PER_SUMMARY):
        await conversation.turn()


@asynccontextmanager
async def recorded_turns(
    _process: int,
    endpoint: dict[str, Any],
    conversations: int,
    recorded: int,
    durability: str = "async",
) -> AsyncIterator[RecordedTurns]:
    turns = await _record(endpoint, recorded, durability)
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(connect(endpoint)) for _ in range(CONNECTIONS)]
        yield RecordedTurns(turns, [client._session for client in clients], conversations)
