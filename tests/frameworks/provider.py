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
    """Listens on a free port; `asked` has the path, headers and body of each request."""

    daemon_threads = True
    request_queue_size = 64

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.asked: list[tuple[str, dict[str, str], dict[str, Any]]] = []
        self.refused = Counter[str]()
        self.url = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Provider

    def log_message(self, *_: object) -> None:
        pass

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.server.asked.append((self.path, dict(self.headers), body))
        prompt = self.prompt(body)
        if prompt.startswith("busy") and self.server.refused[prompt] < int(prompt.split()[1]):
            self.server.refused[prompt] += 1
            error = {"error": {"message": "too many requests", "type": "rate_limit", "code": 429}}
            return self.send(429, json.dumps(error), **{"retry-after-ms": "1"})
        answer = LARGE if prompt == "large" else f"{self.model(body)}: {prompt.upper()}"
        is_stream = body.get("stream") or "stream" in self.path
        if not is_stream:
            return self.send(200, json.dumps(WHOLE[self.kind](answer)))
        events = STREAMED[self.kind](answer)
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
        return next(kind for kind in WHOLE if kind in self.path)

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


def chat(answer: str) -> dict[str, Any]:
    message = {"role": "assistant", "content": answer}
    return {
        "id": "c1",
        "object": "chat.completion",
        "created": 1,
        "model": "m",
        "choices": [{"index": 0, "message": message, "finish_reason": "stop"}],
        "usage": {"prompt_tokens": 10, "completion_tokens": 5, "total_tokens": 15},
    }


def chat_events(answer: str) -> list[dict[str, Any]]:
    start = {"id": "c1", "object": "chat.completion.chunk", "created": 1, "model": "m"}
    pieces = [
        start | {"choices": [{"index": 0, "delta": {"content": piece}}]} for piece in halves(answer)
    ]
    return [*pieces, start | {"choices": [], "usage": chat("")["usage"]}]


def response(answer: str, status: str = "completed") -> dict[str, Any]:
    text = {"type": "output_text", "text": answer, "annotations": []}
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


def response_events(answer: str) -> list[dict[str, Any]]:
    whole, position = response(answer), {"item_id": "o1", "output_index": 0, "content_index": 0}
    (message,) = whole["output"]
    begun = response("", "in_progress") | {"output": [], "usage": None}
    empty = {"type": "output_text", "text": "", "annotations": []}
    events = [
        {"type": "response.created", "response": begun},
        {
            "type": "response.output_item.added",
            "output_index": 0,
            "item": message | {"content": []},
        },
        {"type": "response.content_part.added", **position, "part": empty},
        *(
            {"type": "response.output_text.delta", **position, "delta": piece, "logprobs": []}
            for piece in halves(answer)
        ),
        {"type": "response.output_text.done", **position, "text": answer, "logprobs": []},
        {"type": "response.content_part.done", **position, "part": message["content"][0]},
        {"type": "response.output_item.done", "output_index": 0, "item": message},
        {"type": "response.completed", "response": whole},
    ]
    return [event | {"sequence_number": number} for number, event in enumerate(events)]


def claude(answer: str) -> dict[str, Any]:
    return {
        "id": "m1",
        "type": "message",
        "role": "assistant",
        "model": "m",
        "content": [{"type": "text", "text": answer}],
        "stop_reason": "end_turn",
        "stop_sequence": None,
        "usage": {"input_tokens": 10, "output_tokens": 5},
    }


def claude_events(answer: str) -> list[dict[str, Any]]:
    begun = claude("") | {"content": [], "stop_reason": None}
    pieces = [
        {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": piece}}
        for piece in halves(answer)
    ]
    return [
        {"type": "message_start", "message": begun},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        *pieces,
        {"type": "content_block_stop", "index": 0},
        {
            "type": "message_delta",
            "delta": {"stop_reason": "end_turn", "stop_sequence": None},
            "usage": {"output_tokens": 5},
        },
        {"type": "message_stop"},
    ]


def gemini(answer: str) -> dict[str, Any]:
    content = {"role": "model", "parts": [{"text": answer}]}
    usage = {"promptTokenCount": 10, "candidatesTokenCount": 5, "totalTokenCount": 15}
    return {"candidates": [{"content": content, "index": 0}], "usageMetadata": usage}


def halves(answer: str) -> list[str]:
    return [answer[: len(answer) // 2], answer[len(answer) // 2 :]]


WHOLE = {"completions": chat, "responses": response, "messages": claude, "models": gemini}
STREAMED = {
    "completions": chat_events,
    "responses": response_events,
    "messages": claude_events,
    "models": lambda answer: [gemini(piece) for piece in halves(answer)],
}
