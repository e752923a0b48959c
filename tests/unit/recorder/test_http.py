"""Partial and failed responses are recorded as such."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from statehouse.recorder.digests import Digests
from statehouse.recorder.http import _ResponseBuffer, _Stream

REQUEST = SimpleNamespace(headers={}, url=SimpleNamespace(host="localhost"))


class Recorder:
    """A fake for both the recorder and its pending call, which keeps what is recorded."""

    def __init__(self):
        self.recorder = self
        self.digests = Digests("salt")
        self.error = None
        self.recorded = {}

    def end(self, response, error):
        self.error = error

    def note(self, **fields):
        self.recorded |= fields

    def elapsed_ms(self):
        return 1

    def wait(self, _):
        pass


class Response:
    """A response that raises this error after its first bytes."""

    status_code, headers = 200, {"content-type": "text/event-stream"}

    def __init__(self, error=None, chunk=b"data: {}"):
        self.error = error
        self.chunk = chunk

    def iter_bytes(self):
        yield self.chunk
        raise self.error


@pytest.mark.parametrize("error", [KeyboardInterrupt(), ConnectionResetError("gone")])
def test_partial_response_is_not_reused_on_resume(error):
    recorder, response = Recorder(), Response(error)
    reply = _ResponseBuffer(recorder)
    reply.begin(REQUEST, response)
    with pytest.raises(type(error)):
        list(_Stream(response, reply))
    assert recorder.error.startswith(type(error).__name__)


@pytest.mark.parametrize(
    ("chunk", "abandoned"),
    [(b"data: {}", True), (b'data: {"text": "[DONE]"}', True), (b"data: [DONE]", False)],
)
def test_response_that_is_not_fully_read(chunk, abandoned):
    recorder = Recorder()
    reply = _ResponseBuffer(recorder)
    reply.begin(REQUEST, Response())
    for _ in _Stream(Response(chunk=chunk), reply):
        break
    assert (recorder.error, recorder.recorded.get("left", False)) == ("", abandoned)


@pytest.mark.parametrize(
    ("content_type", "template"),
    [("application/json", b"%s"), ("text/event-stream", b'data: {"response": %s}\n\n')],
)
def test_failure_with_a_successful_status_is_recorded_as_failed(content_type, template):
    """A resumed run therefore calls the model again."""
    recorder, response = Recorder(), Response()
    response.headers = {"content-type": content_type}
    reply = _ResponseBuffer(recorder)
    reply.begin(REQUEST, response)
    reply.add(template % b'{"status": "failed", "error": {"message": "overloaded"}}')
    reply.end()
    assert recorder.error == "failed overloaded"
