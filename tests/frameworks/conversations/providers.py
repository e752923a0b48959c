"""A local HTTP server that answers like the APIs of Anthropic, OpenAI and Google."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


def anthropic(model, tier, written_5m=0, written_1h=0):
    """Return a response, and the events that stream it. Only the first event has all details."""
    counts = {
        "input_tokens": 1000,
        "output_tokens": 500,
        "cache_read_input_tokens": 60_000,
        "cache_creation_input_tokens": written_5m + written_1h,
    }
    lifetimes = {"ephemeral_5m_input_tokens": written_5m, "ephemeral_1h_input_tokens": written_1h}
    usage = counts | {"cache_creation": lifetimes, "service_tier": "standard", "speed": tier}
    start = {"id": "m", "type": "message", "role": "assistant", "model": model, "content": []}
    end = {"stop_reason": "end_turn"}
    return start | end | {"content": [{"type": "text", "text": "Done."}], "usage": usage}, [
        {"type": "message_start", "message": start | {"usage": usage | {"output_tokens": 1}}},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        {
            "type": "content_block_delta",
            "index": 0,
            "delta": {"type": "text_delta", "text": "Done."},
        },
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": end, "usage": counts},
        {"type": "message_stop"},
    ]


def chat(model, tier):
    """The same for OpenAI's Chat Completions API."""
    usage = {
        "prompt_tokens": 100_000,
        "completion_tokens": 500,
        "total_tokens": 100_500,
        "prompt_tokens_details": {"cached_tokens": 90_000},
        "completion_tokens_details": {"reasoning_tokens": 400},
    }
    base = {"id": "c", "created": 1, "model": model, "service_tier": tier}
    message, end = {"role": "assistant", "content": "Done."}, {"index": 0, "finish_reason": "stop"}
    chunk = base | {"object": "chat.completion.chunk"}
    body = {"object": "chat.completion", "choices": [end | {"message": message}], "usage": usage}
    return base | body, [
        chunk | {"choices": [{"index": 0, "delta": message}]},
        chunk | {"choices": [end | {"delta": {}}]},
        chunk | {"choices": [], "usage": usage},
    ]


def responses(model, tier):
    """The same for OpenAI's Responses API."""
    usage = {
        "input_tokens": 100_000,
        "output_tokens": 500,
        "total_tokens": 100_500,
        "input_tokens_details": {"cached_tokens": 90_000},
        "output_tokens_details": {"reasoning_tokens": 400},
    }
    text = {"type": "output_text", "text": "Done.", "annotations": []}
    item = {"id": "m", "type": "message", "role": "assistant", "content": [text]}
    start = {"id": "r", "object": "response", "created_at": 1, "model": model, "output": []}
    body = start | {"status": "completed", "output": [item], "usage": usage, "service_tier": tier}
    place = {"item_id": "m", "output_index": 0, "content_index": 0}
    return body, [
        {"type": "response.created", "response": start | {"service_tier": "auto"}},
        {"type": "response.output_text.delta", "delta": "Done.", **place},
        {"type": "response.completed", "response": body},
    ]


def google(model, tier):
    """The same for the Gemini API."""
    usage = {
        "promptTokenCount": 100_000,
        "cachedContentTokenCount": 90_000,
        "candidatesTokenCount": 100,
        "thoughtsTokenCount": 400,
        "totalTokenCount": 100_500,
        "serviceTier": tier,
    }
    candidate = {"content": {"role": "model", "parts": [{"text": "Done."}]}, "finishReason": "STOP"}
    body = {"candidates": [candidate], "usageMetadata": usage, "modelVersion": model}
    return body, [body]


@contextmanager
def serving(body, events):
    """Yield the URL of a server that answers every request with this response."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            request = json.loads(self.rfile.read(int(self.headers["content-length"])))
            streams = request.get("stream") or "alt=sse" in self.path
            self.send_response(200)
            self.send_header("content-type", "text/event-stream" if streams else "application/json")
            if "usageMetadata" in body:
                self.send_header("x-gemini-service-tier", body["usageMetadata"]["serviceTier"])
            self.end_headers()
            if not streams:
                self.wfile.write(json.dumps(body).encode())
                return
            for event in events:
                name = f"event: {event['type']}\n" if "type" in event else ""
                self.wfile.write(f"{name}data: {json.dumps(event)}\n\n".encode())

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
