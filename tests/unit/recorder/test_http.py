"""What came of a response is recorded as what it is."""

from __future__ import annotations

import pytest
from statehouse.recorder.http import _Reply, _Stream


class Recorder:
    """A recorder and its call in one: keeps what is recorded."""

    def __init__(self):
        self.recorder = self
        self.told = None
        self.noted = {}

    def end(self, response, error):
        self.told = error

    def note(self, **facts):
        self.noted |= facts

    def elapsed_ms(self):
        return 1

    def wait(self, _):
        pass


class Response:
    """Breaks off by this error after its first bytes."""

    status_code, headers = 200, {"content-type": "text/event-stream"}

    def __init__(self, error=None, chunk=b"data: {}"):
        self.error = error
        self.chunk = chunk

    def iter_bytes(self):
        yield self.chunk
        raise self.error


@pytest.mark.parametrize("error", [KeyboardInterrupt(), ConnectionResetError("gone")])
def test_half_an_answer_counts_as_none_when_the_run_goes_on(error):
    recorder, response = Recorder(), Response(error)
    reply = _Reply(recorder)
    reply.begin(response)
    with pytest.raises(type(error)):
        list(_Stream(response, reply))
    assert recorder.told.startswith(type(error).__name__)


@pytest.mark.parametrize(("chunk", "left"), [(b"data: {}", True), (b"data: [DONE]", False)])
def test_an_answer_that_is_not_read_to_its_end(chunk, left):
    recorder = Recorder()
    reply = _Reply(recorder)
    reply.begin(Response())
    for _ in _Stream(Response(chunk=chunk), reply):
        break
    assert (recorder.told, recorder.noted.get("left", False)) == ("", left)


@pytest.mark.parametrize(
    ("content_type", "answer"),
    [("application/json", b"%s"), ("text/event-stream", b'data: {"response": %s}\n\n')],
)
def test_a_failure_that_comes_as_an_answer_is_one(content_type, answer):
    """So the model is asked again when the run goes on."""
    recorder, response = Recorder(), Response()
    response.headers = {"content-type": content_type}
    reply = _Reply(recorder)
    reply.begin(response)
    reply.add(answer % b'{"status": "failed", "error": {"message": "overloaded"}}')
    reply.end()
    assert recorder.told == "failed overloaded"
