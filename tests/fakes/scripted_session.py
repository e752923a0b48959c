"""A session whose calls are answered from a script: plans can be tried step by step, with no wire.

A script gives, for each method, what its next calls answer: a message, a list of messages for a
stream, or a failure; a failure at the end of a list breaks the stream off there. What was asked is
kept. Pauses take no time.
"""

from __future__ import annotations

from collections import defaultdict, deque
from contextlib import suppress

from statehouse._session.session import METHODS, Session
from statehouse._transport.failure import Certainty, FailedAttempt
from statehouse.config import ClientConfig
from statehouse_proto.v2 import cluster_pb2 as cluster

from statehouse import errors

ENDPOINTS = ("127.0.0.1:1", "127.0.0.1:2")


def lost(certainty=Certainty.NONE):
    """A connection that broke."""
    return FailedAttempt(errors.UnavailableError("lost"), True, certainty, broken=True)


def refused(error):
    """What a node refuses, and will refuse again."""
    return FailedAttempt(error, False, Certainty.OPERATION)


class ScriptedSession(Session):
    """A session over a transport that answers by the script."""

    def __init__(self, **script):
        super().__init__(ClientConfig(endpoints=ENDPOINTS, timeout_s=5.0), _Transport(self))
        self.asked = defaultdict(list)
        self.pauses = 0
        self._script = {name: deque(answers) for name, answers in script.items()}
        self._open_streams = 0

    def run(self, work):
        """The coroutine's result."""
        result = _finish(work)
        self._check_streams()
        return result

    def repeat(self, wait_s, call, *arguments):
        """Makes the call at once; the scripts have no background."""
        self.run(call(self, *arguments))

    def told(self, batches, ends=()):
        """All that an async generator yields, until its end or an error of the kind `ends`."""
        items = []
        with suppress(StopAsyncIteration, *ends):
            while True:
                items.extend(_finish(batches.__anext__()))
        with suppress(StopAsyncIteration):
            _finish(batches.aclose())
        self._check_streams()
        return items

    def _check_streams(self):
        assert self._open_streams == 0, "a stream was left open"

    def left(self):
        """What the script still holds."""
        return {name: len(answers) for name, answers in self._script.items() if answers}

    def _answer(self, method, request):
        if method.name == "Status" and "Status" not in self._script:
            return cluster.StatusResponse(role=cluster.ROLE_LEADER)
        self.asked[method.name].append(_copy(method.name, request))
        answer = self._script[method.name].popleft()
        if isinstance(answer, BaseException):
            raise answer
        return answer


def _finish(work):
    try:
        work.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("the script has no answer that takes time")


class _Transport:
    cluster_id = "now"

    def __init__(self, session):
        self._session = session

    async def call(self, address, spec, request, timeout_s):
        return self._session._answer(spec.method, request)

    async def stream(self, address, spec, request, timeout_s):
        messages = self._session._answer(spec.method, request)
        self._session._open_streams += 1
        try:
            for message in messages:
                if isinstance(message, FailedAttempt):
                    raise message
                yield message
        finally:
            self._session._open_streams -= 1

    def doubt(self, address):
        pass

    async def sleep(self, wait_s):
        self._session.pauses += 1


def _copy(name, asked):
    """The request of a call; a commit comes serialized."""
    if isinstance(asked, bytes):
        return METHODS[name].request.FromString(asked)
    request = type(asked)()
    request.CopyFrom(asked)
    return request
