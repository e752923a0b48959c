"""Makes the gateway's v2 calls on the leader, and retries them, because v1 clients do not.

Only idempotent calls are routed: reads, and commits with an op id (an idempotency key). A commit
without a response is retried under the same op id. If no attempt gets a response in time, the
commit fails with OUTCOME_UNKNOWN, never with a definite error.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing
from typing import Any, TypeVar

from google.protobuf.message import Message
from statehouse_proto.v2 import state_pb2

from statehouse_server.core import limits
from statehouse_server.core.errors import Reason, RequestError, too_large
from statehouse_server.rpc.auth.authorization import UNRESTRICTED, Caller
from statehouse_server.rpc.backend import Backend
from statehouse_server.rpc.channels import Channels, leader_of
from statehouse_server.rpc.method_spec import MethodSpec

Result = TypeVar("Result")

_GIVE_UP_S = 10.0
"""How long a call keeps trying."""

_ATTEMPT_S = 2.5
"""Timeout of one attempt: a suspended process keeps its connections open."""

_BACKOFF_S = (0.02, 0.05, 0.1, 0.2)
"""Pauses between attempts; the last one repeats."""

_RETRYABLE = frozenset(
    {
        Reason.NOT_LEADER,
        Reason.NO_LEADER,
        Reason.NOT_READY,
        Reason.OVERLOADED,
        Reason.SHUTTING_DOWN,
        Reason.REMOVED,
        Reason.DEADLINE_EXCEEDED,
        Reason.OUTCOME_UNKNOWN,
    }
)
"""Failures after which another attempt may succeed."""

_AMBIGUOUS = frozenset({Reason.DEADLINE_EXCEEDED, Reason.OUTCOME_UNKNOWN, Reason.INTERNAL})
"""Failures after which the other node may still have executed the call."""

_RESPONSE_BYTES_MAX = limits.MESSAGE_BYTES_MAX - 64 * 1024


class LeaderRoute:
    """The v2 StateService of the current leader. `specs` are that service's methods."""

    def __init__(self, backend: Backend, specs: Iterable[MethodSpec], channels: Channels) -> None:
        self._backend = backend
        self._specs = {spec.method.name: spec for spec in specs}
        self._channels = channels

    async def commit(
        self, request: state_pb2.CommitRequest, caller: Caller = UNRESTRICTED
    ) -> state_pb2.CommitResponse:
        response: state_pb2.CommitResponse = await self._unary("Commit", request, caller)
        return response

    async def get(
        self, request: state_pb2.GetRequest, caller: Caller = UNRESTRICTED
    ) -> state_pb2.GetResponse:
        response: state_pb2.GetResponse = await self._unary("Get", request, caller)
        return response

    async def last_commit_ts(self) -> int:
        """A commit_ts that is at least that of every commit acknowledged before this call."""
        # Reading no keys is the cheapest linearizable read, and needs no permission.
        request = state_pb2.GetManyRequest(namespace="default", agent_id="default")
        response = await self._unary("GetMany", request, UNRESTRICTED)
        return int(response.served_at)

    async def keys(
        self, request: state_pb2.ListKeysRequest, caller: Caller = UNRESTRICTED
    ) -> list[str]:
        pages = await self._collect("ListKeys", request, caller)
        return [key for page in pages for key in page.keys]

    async def records(
        self, request: state_pb2.ScanRequest, caller: Caller = UNRESTRICTED
    ) -> list[state_pb2.Record]:
        pages = await self._collect("Scan", request, caller)
        return [record for page in pages for record in page.records]

    async def _collect(self, name: str, request: Message, caller: Caller) -> list[Any]:
        """Collect all messages of a stream, up to the size of one v1 response."""

        async def collect() -> list[Any]:
            pages, size_bytes = [], 0
            async with aclosing(self._stream(name, request, caller)) as stream:
                async for page in stream:
                    pages.append(page)
                    size_bytes += page.ByteSize()
                    check_size(size_bytes)
            return pages

        return await with_retries(collect)

    async def events(
        self,
        request: state_pb2.ReplayRequest,
        convert: Callable[[state_pb2.Event], Awaitable[Result]],
        caller: Caller = UNRESTRICTED,
    ) -> AsyncGenerator[Result, None]:
        """Yield each event of a range exactly once, converted, across leader changes.

        If `convert` raises a retryable error, the event is dropped and read again.
        """
        resume_request = state_pb2.ReplayRequest()
        resume_request.CopyFrom(request)
        # Resuming a broken stream must not fail on history that was already trimmed.
        resume_request.skip_trimmed = not request.HasField("start")
        if not resume_request.HasField("end"):
            resume_request.end.commit_ts = await self.last_commit_ts()
        retries = _Retries()
        while True:
            try:
                async with aclosing(self._replay_once(resume_request, convert, caller)) as events:
                    async for event in events:
                        retries = _Retries()
                        if event is not None:
                            yield event
                return
            except RequestError as failure:
                # Its traceback would keep the page alive.
                await retries.after(failure.with_traceback(None))

    async def _replay_once(
        self,
        resume_request: state_pb2.ReplayRequest,
        convert: Callable[[state_pb2.Event], Awaitable[Result]],
        caller: Caller,
    ) -> AsyncGenerator[Result | None, None]:
        """One attempt of `events`. Yields None after each page, and advances `resume_request`."""
        async with aclosing(self._stream("Replay", resume_request, caller)) as pages:
            async for page in pages:
                for event in page.events:
                    yield await convert(event)
                    resume_request.start.commit_ts = event.commit_ts + 1
                resume_request.start.commit_ts = page.served_at + 1
                yield None

    async def _unary(self, name: str, request: Message, caller: Caller) -> Any:
        spec = self._specs[name]

        async def attempt() -> Any:
            if self._backend.is_leader():
                await _check(spec, request, caller)
                response = await _call_here(spec, request, caller)
                caller.recheck()
                return response
            leader, credentials = leader_of(self._backend), caller.credentials()
            return await self._channels.unary(
                leader, spec.method, request, timeout_s=_ATTEMPT_S, credentials=credentials
            )

        return await with_retries(attempt, commits=name == "Commit")

    async def _stream(
        self, name: str, request: Message, caller: Caller
    ) -> AsyncGenerator[Any, None]:
        spec = self._specs[name]
        if self._backend.is_leader():
            await _check(spec, request, caller)
            async with aclosing(_call_here(spec, request, caller)) as encoded:
                async for message in encoded:
                    caller.recheck()
                    yield spec.method.response.FromString(message)
            return
        leader = leader_of(self._backend)
        remote = self._channels.stream(
            leader, spec.method, request, silence_s=_ATTEMPT_S, credentials=caller.credentials()
        )
        async with aclosing(remote) as responses:
            async for response in responses:
                yield response


async def _check(spec: MethodSpec, request: Message, caller: Caller) -> None:
    """Validate and authorize a call. This node has already charged the v1 call's read."""
    if spec.validate is not None:
        spec.validate(request)
    await spec.authorize(caller, request)


def _call_here(spec: MethodSpec, request: Message, caller: Caller) -> Any:
    return spec.handler(request, caller) if spec.pass_caller else spec.handler(request)


def check_size(size_bytes: int) -> None:
    """Reject a response that exceeds one message, because v1 has no pagination."""
    if size_bytes > _RESPONSE_BYTES_MAX:
        raise too_large(
            "message_bytes_max",
            size_bytes,
            f"the response exceeds {_RESPONSE_BYTES_MAX} bytes, and the v1 protocol has no "
            "pagination; ask for a narrower prefix, or use statehouse.v2",
        )


class _Retries:
    """Retry backoff, with a deadline of 10 s."""

    def __init__(self, *, commits: bool = False) -> None:
        self._clock = asyncio.get_running_loop().time
        self._give_up_at_s = self._clock() + _GIVE_UP_S
        self._attempts = 0
        self._is_commit = commits
        self._is_outcome_unknown = False

    async def after(self, failure: RequestError) -> None:
        """Return when the next attempt may start; raises the final failure if there is none."""
        self._is_outcome_unknown = self._is_outcome_unknown or failure.reason in _AMBIGUOUS
        pause_s = _BACKOFF_S[min(self._attempts, len(_BACKOFF_S) - 1)]
        if failure.reason not in _RETRYABLE or self._clock() + pause_s >= self._give_up_at_s:
            raise self._final_error(failure) from None
        self._attempts += 1
        await asyncio.sleep(pause_s)

    def _final_error(self, failure: RequestError) -> RequestError:
        if self._is_commit and self._is_outcome_unknown:
            return RequestError(
                Reason.OUTCOME_UNKNOWN,
                "no response came; it may or may not be committed: commit it again to learn "
                f"which ({failure.message})",
            )
        if failure.reason in (Reason.OUTCOME_UNKNOWN, Reason.NOT_LEADER, Reason.NOT_READY):
            return RequestError(
                Reason.NO_LEADER, f"no leader responded; try again ({failure.message})"
            )
        return failure


async def with_retries(
    attempt: Callable[[], Awaitable[Result]], *, commits: bool = False
) -> Result:
    """Repeat `attempt` until it succeeds or its failure is final."""
    retries = _Retries(commits=commits)
    while True:
        try:
            return await attempt()
        except RequestError as failure:
            # Its traceback would keep the response alive.
            await retries.after(failure.with_traceback(None))
