"""Records what provider libraries send and receive, below them: their own code reads the answers.

So a replay gives the objects, streams and errors of the library that is installed now, whichever
release recorded them. Headers are never stored, as they hold keys.
"""

from __future__ import annotations

import base64
import codecs
import json
import sys
from contextlib import suppress
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

from statehouse import InvalidRequestError
from statehouse.recorder import format1, providers
from statehouse.recorder.calls import Call
from statehouse.recorder.redaction import described, without_keys
from statehouse.recorder.sessions import current

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator, Mapping
    from concurrent.futures import Future

    from statehouse.recorder.recording import Asked, Recorder

Client = TypeVar("Client")

RETRIES: Final = "x-stainless-retry-count"
"""How often the library has sent the request before; those of OpenAI and Anthropic say it."""
REQUEST_IDS: Final = ("x-request-id", "request-id")


def wrap(client: Client) -> Client:
    """A client of OpenAI, Anthropic or Google whose calls are part of runs; else it is as ever.

    Use what this returns. It shares the connections of the client it was made of. An `httpx` client
    works, too. Raises InvalidRequestError for any other object.
    """
    given: Any = client
    if hasattr(given, "build_request"):
        recorded: Client = _recorded_http(given)
        return recorded
    if hasattr(given, "_api_client"):
        _record_google(given._api_client)
        return client
    if hasattr(given, "_client") and hasattr(given, "copy"):
        copied: Client = given.copy(http_client=_recorded_http(given._client))
        return copied
    raise InvalidRequestError(
        f"{type(client).__name__} is no client of OpenAI, Anthropic or Google, nor of httpx: wrap "
        "the function that calls it by `tool`"
    )


def _record_google(api: Any) -> None:
    """Google's client has no way to copy it with another HTTP client: it gets that in place."""
    if not hasattr(api, "_httpx_client"):
        raise InvalidRequestError("google-genai is too old to be recorded: install 1.10 or later")
    api._httpx_client = _recorded_http(api._httpx_client)
    api._async_httpx_client = _recorded_http(api._async_httpx_client)
    if hasattr(api._http_options, "httpx_async_client"):
        # Where aiohttp is installed it would take that, but not before a client it was given.
        api._http_options.httpx_async_client = api._async_httpx_client


def _recorded_http(inner: Any) -> Any:
    """An HTTP client of the same library that sends by the inner one."""
    if inner is None or isinstance(
        getattr(inner, "_transport", None), _Transport | _AsyncTransport
    ):
        return inner
    library = _library_of(inner)
    is_async = isinstance(inner, library.AsyncClient)
    made: Any = library.AsyncClient if is_async else library.Client
    return made(
        transport=_AsyncTransport(library, inner) if is_async else _Transport(library, inner),
        base_url=inner.base_url,
        headers=inner.headers,
        params=inner.params,
        cookies=inner.cookies,
        timeout=inner.timeout,
        follow_redirects=inner.follow_redirects,
    )


def _library_of(client: Any) -> Any:
    """httpx, or httpx2: provider libraries use the one or the other."""
    for base in type(client).__mro__:
        name = base.__module__.partition(".")[0]
        if name in ("httpx", "httpx2"):
            return sys.modules[name]
    raise InvalidRequestError(f"{type(client).__name__} is no client of httpx")


class _Transport:
    """Takes the requests of an HTTP client, and answers them by another one, or from the record."""

    def __init__(self, library: Any, inner: Any) -> None:
        self._library = library
        self._inner = inner

    def handle_request(self, request: Any) -> Any:
        recorder = current()
        if recorder is None:
            return self._inner.send(request, stream=True)
        content = request.read()
        asked = _ask(recorder, request, content)
        if isinstance(asked, Call):
            return _served(self._library, request, asked, recorder)
        reply = _Reply(asked)
        try:
            request = _for_models(self._library, request, content, recorder.models)
            response = self._inner.send(request, stream=True)
        except BaseException as error:
            recorder.wait(reply.end(error))
            raise
        reply.begin(response)
        stream = _stream_type(_Stream, self._library.SyncByteStream)(response, reply)
        return _passed_on(self._library, response, stream)

    def close(self) -> None:
        self._inner.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _AsyncTransport:
    """As `_Transport`, for an event loop."""

    def __init__(self, library: Any, inner: Any) -> None:
        self._library = library
        self._inner = inner

    async def handle_async_request(self, request: Any) -> Any:
        recorder = current()
        if recorder is None:
            return await self._inner.send(request, stream=True)
        content = await request.aread()
        asked = _ask(recorder, request, content)
        if isinstance(asked, Call):
            if "status" not in (asked.response or {}):
                await recorder.await_cancellation(asked)
            return _served(self._library, request, asked, recorder)
        reply = _Reply(asked)
        try:
            request = _for_models(self._library, request, content, recorder.models)
            response = await self._inner.send(request, stream=True)
        except Exception as error:
            await recorder.wait_async(reply.end(error))
            raise
        except BaseException as error:
            reply.end(error)
            raise
        reply.begin(response)
        stream = _stream_type(_AsyncStream, self._library.AsyncByteStream)(response, reply)
        return _passed_on(self._library, response, stream)

    async def aclose(self) -> None:
        await self._inner.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


class _Reply:
    """What has come of a response."""

    def __init__(self, asked: Asked) -> None:
        self.recorder = asked.recorder
        self._asked = asked
        self._response: dict[str, Any] = {}
        self._chunks: list[bytes] = []
        self._has_ended = False

    def begin(self, response: Any) -> None:
        """Notes the status, and of the headers only two that hold nothing secret."""
        headers = response.headers
        self._response = {
            "status": response.status_code,
            "content_type": headers.get("content-type", ""),
        }
        if request_id := next(filter(None, map(headers.get, REQUEST_IDS)), None):
            self._response["request_id"] = request_id
        self._asked.note(status=response.status_code)

    def add(self, chunk: bytes) -> None:
        if not self._chunks:
            self._asked.note(first_byte_ms=self._asked.elapsed_ms())
        self._chunks.append(chunk)

    def leave(self) -> Future[None] | None:
        """Records a response that the program reads no further, be it enough or by an error."""
        # OpenAI's library reads up to this mark.
        if not self._has_ended and b"[DONE]" not in b"".join(self._chunks[-2:]):
            self._asked.note(left=True)
        return self.end()

    def end(self, error: BaseException | None = None) -> Future[None] | None:
        """Records the response as far as it came; does nothing the second time."""
        if self._has_ended:
            return None
        self._has_ended = True
        response = self._response
        if self._chunks:
            response |= _stored(b"".join(self._chunks), response["content_type"])
        told = providers.error_text(response)
        if error is not None:
            kind = f"{type(error).__module__}.{type(error).__name__}"
            response["error"] = {"type": kind, "text": without_keys(str(error))}
            told = described(error)
        return self._asked.end(response, told)


class _Stream:
    """The bytes of a response, which are recorded as they are read."""

    def __init__(self, response: Any, reply: _Reply) -> None:
        self._response = response
        self._reply = reply

    def __iter__(self) -> Iterator[bytes]:
        try:
            for chunk in self._response.iter_bytes():
                self._reply.add(chunk)
                yield chunk
        except GeneratorExit:
            self._wait(self._reply.leave())
            raise
        except BaseException as error:  # after Ctrl-C, too
            self._wait(self._reply.end(error))
            raise
        self._wait(self._reply.end())

    def close(self) -> None:
        self._response.close()
        self._wait(self._reply.leave())

    def _wait(self, written: Future[None] | None) -> None:
        self._reply.recorder.wait(written)


class _AsyncStream:
    """As `_Stream`, for an event loop."""

    def __init__(self, response: Any, reply: _Reply) -> None:
        self._response = response
        self._reply = reply

    async def __aiter__(self) -> AsyncIterator[bytes]:
        try:
            async for chunk in self._response.aiter_bytes():
                self._reply.add(chunk)
                yield chunk
        except GeneratorExit:
            await self._wait(self._reply.leave())
            raise
        except BaseException as error:
            written = self._reply.end(error)
            if isinstance(error, Exception):
                await self._wait(written)
            raise
        await self._wait(self._reply.end())

    async def aclose(self) -> None:
        await self._response.aclose()
        await self._wait(self._reply.leave())

    async def _wait(self, written: Future[None] | None) -> None:
        await self._reply.recorder.wait_async(written)


class _BrokenStream:
    """What came of a recorded response before its connection broke, or the program cancelled it."""

    def __init__(self, content: bytes, error: Exception, call: Call, recorder: Recorder) -> None:
        self._content = content
        self._error = error
        self._call = call
        self._recorder = recorder

    def __iter__(self) -> Iterator[bytes]:
        yield self._content
        raise self._error

    async def __aiter__(self) -> AsyncIterator[bytes]:
        yield self._content
        await self._recorder.await_cancellation(self._call)
        raise self._error


@cache
def _stream_type(ours: type, theirs: type) -> Any:
    """Our stream as one that the HTTP library accepts."""
    return type(ours.__name__, (ours, theirs), {})


def _ask(recorder: Recorder, request: Any, content: bytes) -> Call | Asked:
    question = providers.question_of(request, content, recorder.digests)
    as_format_1 = partial(format1.model_question, request, content)
    return recorder.ask(question, as_format_1, _retry(request))


def _retry(request: Any) -> int:
    count = request.headers.get(RETRIES, "")
    return int(count) if count.isdecimal() else 0


def _for_models(library: Any, request: Any, content: bytes, models: Mapping[str, str]) -> Any:
    """The request, to another model if the run asks another one."""
    if not models:
        return request
    try:
        asked = json.loads(content or b"null")
    except ValueError:
        return request
    path, body = providers.with_models(request.url.path, asked, models)
    if (path, body) == (request.url.path, asked):
        return request
    headers = [(name, value) for name, value in request.headers.items() if name != "content-length"]
    return library.Request(
        request.method,
        request.url.copy_with(path=path),
        headers=headers,
        content=json.dumps(body).encode(),
        extensions=request.extensions,
    )


def _passed_on(library: Any, response: Any, stream: Any) -> Any:
    """The response with its bytes decoded, as they are recorded."""
    gone = ("content-encoding", "content-length", "transfer-encoding")
    headers = [(name, value) for name, value in response.headers.multi_items() if name not in gone]
    return library.Response(
        response.status_code, headers=headers, stream=stream, extensions=response.extensions
    )


def _stored(content: bytes, content_type: str) -> dict[str, Any]:
    """The content in the form that people can read best, and that can be redacted."""
    if "json" in content_type:
        with suppress(ValueError):
            return {"body": json.loads(content)}
    try:
        # A stream may break off within a character.
        text = codecs.getincrementaldecoder("utf-8")().decode(content)
    except ValueError:
        text = None
    is_text = "json" in content_type or content_type.startswith("text/")
    if text is not None and (is_text or text.encode() == content):
        return {"text": text}
    return {"base64": base64.b64encode(content).decode()}


def _served(library: Any, request: Any, call: Call, recorder: Recorder) -> Any:
    """The recorded response, as if it came from the provider."""
    response = call.response or {}
    content = b""
    if "body" in response:
        content = json.dumps(response["body"]).encode()
    elif "text" in response:
        content = response["text"].encode()
    elif "base64" in response:
        content = base64.b64decode(response["base64"])
    error = None
    if "error" in response:
        kind = getattr(library, response["error"]["type"].rpartition(".")[2], None)
        if not (isinstance(kind, type) and issubclass(kind, library.RequestError)):
            kind = library.ConnectError
        error = kind(response["error"]["text"], request=request)
    if call.about.get("left"):
        error = library.ReadError("the run read no further", request=request)
    if "status" not in response:
        raise error or library.ConnectError("the run recorded no response", request=request)
    # What was tried again then was recorded, too.
    headers = {"content-type": response["content_type"], "x-should-retry": "false"}
    if "request_id" in response:
        headers |= dict.fromkeys(REQUEST_IDS, response["request_id"])
    if error is None:
        return library.Response(response["status"], headers=headers, content=content)
    stream = _stream_type(_BrokenStream, library.ByteStream)(content, error, call, recorder)
    return library.Response(response["status"], headers=headers, stream=stream)
