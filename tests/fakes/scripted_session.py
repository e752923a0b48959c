"""A session with scripted responses, for testing SDK calls without a network.

For each method, the script lists the results of its next calls: a message, a list of messages for a
stream, or a failure. A failure at the end of a list breaks the stream there. Requests are recorded,
and sleeps take no time.
"""

from collections import defaultdict, deque
from contextlib import suppress

from statehouse._client.session import admission, membership, nodes, streams
from statehouse._client.session import session as sessions
from statehouse._client.session.methods import METHODS
from statehouse._client.session.session import Session
from statehouse._client.transport.failure import Certainty, FailedAttempt
from statehouse.config import ClientConfig
from statehouse_proto.v2 import cluster_pb2 as cluster

from statehouse import errors

ENDPOINTS = ("127.0.0.1:1", "127.0.0.1:2")


MODULES_WITH_CLOCK = (admission, membership, nodes, sessions, streams)
"""A test that replaces the session's `time` must do so in all of these."""


def lost(certainty=Certainty.MAYBE_APPLIED):
    """Return a broken-connection failure."""
    return FailedAttempt(errors.UnavailableError("lost"), True, certainty, broken=True)


def rejected(error):
    """Return a non-retryable rejection."""
    return FailedAttempt(error, False, Certainty.NEVER_APPLIED)


class ScriptedSession(Session):
    """A session whose transport responds from the script."""

    def __init__(self, **script):
        super().__init__(ClientConfig(endpoints=ENDPOINTS, timeout_s=5.0), _Transport(self))
        self.requests = defaultdict(list)
        self.pauses = 0
        self._script = {name: deque(responses) for name, responses in script.items()}
        self._open_streams = 0

    def run(self, work):
        """Run the coroutine and return its result."""
        result = _finish(work)
        self._check_streams()
        return result

    def clean_up(self, call, *arguments):
        """Make the call once, immediately, instead of in the background."""
        self.run(call(self, *arguments))

    def collect(self, batches, final_errors=()):
        """Collect an async generator's batches until it ends or raises one of `final_errors`."""
        items = []
        with suppress(StopAsyncIteration, *final_errors):
            while True:
                items.extend(_finish(batches.__anext__()))
        with suppress(StopAsyncIteration):
            _finish(batches.aclose())
        self._check_streams()
        return items

    def _check_streams(self):
        assert self._open_streams == 0, "a stream was left open"

    def unused(self):
        """Return the number of unused responses per method."""
        return {name: len(responses) for name, responses in self._script.items() if responses}

    def _respond(self, method, request):
        if method.name == "Status" and "Status" not in self._script:
            return cluster.StatusResponse(role=cluster.ROLE_LEADER)
        self.requests[method.name].append(_copy(method.name, request))
        response = self._script[method.name].popleft()
        if isinstance(response, BaseException):
            raise response
        return response


def _finish(work):
    try:
        work.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("scripted calls must not suspend")


class _Transport:
    cluster_id = "now"
    has_exchange = False

    def __init__(self, session):
        self._session = session

    async def call(self, address, spec, request, timeout_s, deadline_s=0.0):
        return self._session._respond(spec.method, request)

    async def stream(self, address, spec, request, timeout_s, idle_timeouts=None):
        messages = self._session._respond(spec.method, request)
        self._session._open_streams += 1
        try:
            for message in messages:
                if isinstance(message, FailedAttempt):
                    raise message
                yield message
        finally:
            self._session._open_streams -= 1

    def redial(self, address):
        pass

    def require_recheck(self, address):
        pass

    async def sleep(self, wait_s):
        self._session.pauses += 1


def _copy(name, original):
    """Copy a request; commits arrive serialized."""
    if isinstance(original, bytes):
        return METHODS[name].request.FromString(original)
    request = type(original)()
    request.CopyFrom(original)
    return request
