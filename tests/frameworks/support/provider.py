"""A fake OpenAI, Anthropic and Google API that echoes the prompt in upper case.

Special prompts: "busy N" is rejected N times with status 429, "break" drops the connection
mid-response, "stall" sends half of the response, and "large" returns 1.5 MB.
"""

from __future__ import annotations

import json
import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

LARGE = "ü" * 750_000


class Provider(ThreadingHTTPServer):
    """Listens on a free port; `requests` has the path, headers and body of each request."""

    daemon_threads = True
    request_queue_size = 64

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.requests: list[tuple[str, dict[str, str], dict[str, Any]]] = []
        self.rejections = Counter[str]()
        self.url = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()

    def __exit__(self, *_: object) -> None:
        # On a closed socket, `serve_forever` would keep a core busy until the process ends.
        self.shutdown()
        self.server_close()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Provider

    def log_message(self, *_: object) -> None:
        pass

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.server.requests.append((self.path, dict(self.headers), body))
        prompt = self.prompt(body)
        if prompt.startswith("busy") and self.server.rejections[prompt] < int(prompt.split()[1]):
            self.server.rejections[prompt] += 1
            error = {"error": {"message": "too many requests", "type": "rate_limit", "code": 429}}
            return self.send(429, json.dumps(error), **{"retry-after-ms": "1"})
        answer = LARGE if prompt == "large" else f"{self.model(body)}: {prompt.upper()}"
        is_stream = body.get("stream") or "stream" in self.path
        if not is_stream:
            return self.send(200, json.dumps(RESPONSE_BUILDERS[self.kind](answer)))
        events = EVENT_BUILDERS[self.kind](answer)
        text = "".join(
            (f"event: {event['type']}\n" if "type" in event else "")
            + f"data: {json.dumps(event)}\n\n"
            for event in events
        )
        self.send(200, text, "text/event-stream", is_broken=prompt in ("break", "stall"))
        if prompt == "stall":
            self.rfile.read(1)  # Until the client disconnects.

    @property
    def kind(self) -> str:
        return next(kind for kind in RESPONSE_BUILDERS if kind in self.path)

    def model(self, body: dict[str, Any]) -> str:
        return body.get("model") or self.path.rpartition("/")[2].partition(":")[0]

    def prompt(self, body: dict[str, Any]) -> str:
        if isinstance(body.get("input"), str):
            return body["input"]
        messages = body.get("messages") or body.get("input") or body.get("contents")
        # Claude Code appends a description of the machine to the user's message.
        last = [message for message in messages if message.get("role") != "system"][-1]
        prompt = last.get("content") or last["parts"]
        return prompt if isinstance(prompt, str) else prompt[0]["text"]

    def send(
        self,
        status: int,
        text: str,
        content_type: str = "application/json",
        is_broken: bool = False,
        **headers: str,
    ) -> None:
        data = text.encode()
        self.send_response(status)
        for name, value in (headers | {"content-type": content_type}).items():
            self.send_header(name, value)
        self.send_header("content-length", str(len(data)))
        self.send_header("x-request-id", "request-17")
        self.send_header("set-cookie", "session=secret-cookie")
        self.end_headers()
        self.wfile.write(data[: len(data) // 2] if is_broken else data)
        self.close_connection = is_broken


def chat(completion: str) -> dict[str, Any]:
    message = {"role": "assistant", "content": completion}
    return {
        "id": "c1",
        "object": "chat.completion",
        "created": 1,
        "model": "m",
        "choices": [{"index": 0, "message": message, "finish_reason": "stop"}],
        "usage": {"prompt_tokens": 10, "completion_tokens": 5, "total_tokens": 15},
    }


def chat_events(completion: str) -> list[dict[str, Any]]:
    start = {"id": "c1", "object": "chat.completion.chunk", "created": 1, "model": "m"}
    chunks = [
        start | {"choices": [{"index": 0, "delta": {"content": chunk}}]}
        for chunk in halves(completion)
    ]
    return [*chunks, start | {"choices": [], "usage": chat("")["usage"]}]


def response(completion: str, status: str = "completed") -> dict[str, Any]:
    text = {"type": "output_text", "text": completion, "annotations": []}
    message = {
        "type": "message",
        "id": "o1",
        "role": "assistant",
        "status": status,
        "content": [text],
    }
    return {
        "id": "r1",
        "object": "response",
        "created_at": 1,
        "model": "m",
        "status": status,
        "output": [message],
        "parallel_tool_calls": True,
        "tool_choice": "auto",
        "tools": [],
        "usage": {
            "input_tokens": 10,
            "input_tokens_details": {"cached_tokens": 0},
            "output_tokens": 5,
            "output_tokens_details": {"reasoning_tokens": 0},
            "total_tokens": 15,
        },
    }


def response_events(completion: str) -> list[dict[str, Any]]:
    complete, position = (
        response(completion),
        {"item_id": "o1", "output_index": 0, "content_index": 0},
    )
    (message,) = complete["output"]
    initial = response("", "in_progress") | {"output": [], "usage": None}
    empty = {"type": "output_text", "text": "", "annotations": []}
    events = [
        {"type": "response.created", "response": initial},
        {
            "type": "response.output_item.added",
            "output_index": 0,
            "item": message | {"content": []},
        },
        {"type": "response.content_part.added", **position, "part": empty},
        *(
            {"type": "response.output_text.delta", **position, "delta": chunk, "logprobs": []}
            for chunk in halves(completion)
        ),
        {"type": "response.output_text.done", **position, "text": completion, "logprobs": []},
        {"type": "response.content_part.done", **position, "part": message["content"][0]},
        {"type": "response.output_item.done", "output_index": 0, "item": message},
        {"type": "response.completed", "response": complete},
    ]
    return [event | {"sequence_number": number} for number, event in enumerate(events)]


def claude(completion: str) -> dict[str, Any]:
    return {
        "id": "m1",
        "type": "message",
        "role": "assistant",
        "model": "m",
        "content": [{"type": "text", "text": completion}],
        "stop_reason": "end_turn",
        "stop_sequence": None,
        "usage": {"input_tokens": 10, "output_tokens": 5},
    }


def claude_events(completion: str) -> list[dict[str, Any]]:
    initial = claude("") | {"content": [], "stop_reason": None}
    chunks = [
        {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": chunk}}
        for chunk in halves(completion)
    ]
    return [
        {"type": "message_start", "message": initial},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        *chunks,
        {"type": "content_block_stop", "index": 0},
        {
            "type": "message_delta",
            "delta": {"stop_reason": "end_turn", "stop_sequence": None},
            "usage": {"output_tokens": 5},
        },
        {"type": "message_stop"},
    ]


def gemini(completion: str) -> dict[str, Any]:
    content = {"role": "model", "parts": [{"text": completion}]}
    usage = {"promptTokenCount": 10, "candidatesTokenCount": 5, "totalTokenCount": 15}
    return {"candidates": [{"content": content, "index": 0}], "usageMetadata": usage}


def halves(completion: str) -> list[str]:
    return [completion[: len(completion) // 2], completion[len(completion) // 2 :]]


RESPONSE_BUILDERS = {
    "completions": chat,
    "responses": response,
    "messages": claude,
    "models": gemini,
}
EVENT_BUILDERS = {
    "completions": chat_events,
    "responses": response_events,
    "messages": claude_events,
    "models": lambda completion: [gemini(chunk) for chunk in halves(completion)],
}
