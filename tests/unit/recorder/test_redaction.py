"""Redaction removes secrets, including those that are split across stream events."""

from __future__ import annotations

import json
import re

from statehouse.recorder import providers
from statehouse.recorder.redaction import (
    HIDDEN,
    Redaction,
    described,
    without_credentials,
)


def redact_cards(text):
    return re.sub(r"\d{4} \d{4}", "<card>", text)


def hidden(secret):
    """Return the same placeholder for every secret."""
    return HIDDEN


def test_every_string_is_redacted():
    value = {"body": {"messages": [{"content": "pay by 1234 5678"}], "temperature": 1.0}}
    assert Redaction(redact_cards).of(value) == {
        "body": {"messages": [{"content": "pay by <card>"}], "temperature": 1.0}
    }


def events(*deltas):
    chunks = [{"choices": [{"index": index, "delta": {"content": text}}]} for index, text in deltas]
    text = "".join(f"data: {json.dumps(chunk)}\n\n" for chunk in chunks) + "data: [DONE]\n\n"
    return {"content_type": "text/event-stream", "text": text}


def test_stream_fragments_are_joined_before_redaction():
    response = events((0, "by 12"), (1, "no card"), (0, "34 56"), (0, "78."))
    stored = Redaction(redact_cards).of(response)
    assert "12" not in stored["text"]
    assert "78" not in stored["text"]
    assert providers.response_preview(stored) == "by <card>.no card"
    assert stored["text"].endswith("data: [DONE]\n\n")


def test_fragments_are_joined_with_any_line_ending_and_multiline_data():
    text = events((0, "by 12"), (0, "34 5678."))["text"].replace(' "delta"', '\ndata: "delta"')
    response = {"content_type": "text/event-stream", "text": "\ufeff" + text.replace("\n", "\r")}
    stored = Redaction(redact_cards).of(response)
    assert "5678" not in stored["text"]
    assert providers.response_preview(stored) == "by <card>."


def test_stream_without_secrets_is_unchanged():
    response = events((0, "a "), (0, "well"))
    assert providers.response_preview(Redaction(redact_cards).of(response)) == "a well"


def test_non_event_lines_and_plain_text_are_redacted():
    page = {"content_type": "text/html", "text": "1234 5678", "error": {"text": "1234 5678"}}
    redacted = {"text": "<card>"}
    assert Redaction(redact_cards).of(page) == {
        "content_type": "text/html",
        **redacted,
        "error": redacted,
    }


def test_a_text_is_not_stored_when_the_function_fails():
    def broken(text):
        raise KeyError(text)

    assert "secret" not in json.dumps(Redaction(broken).of({"body": "secret"}))


def test_third_party_api_keys_are_not_stored():
    body = {
        "tools": [{"type": "mcp", "authorization": "k1", "headers": {"X-Shop": "k2"}}],
        "mcp_servers": [{"authorization_token": "k3"}],
        "schema": {"properties": {"password": {"type": "string"}}},
        "api_keys": ["k4", None, "k5"],
        "password": 1234,
        "max_tokens": 10,
        "nextPageToken": "a",
        "slack_token": "k6",
    }
    assert without_credentials(body, hidden) == {
        "tools": [{"type": "mcp", "authorization": HIDDEN, "headers": {"X-Shop": HIDDEN}}],
        "mcp_servers": [{"authorization_token": HIDDEN}],
        "schema": body["schema"],
        "api_keys": HIDDEN,
        "password": HIDDEN,
        "max_tokens": 10,
        "nextPageToken": "a",
        "slack_token": HIDDEN,
    }


def test_keys_in_urls_are_not_stored():
    server = {"server_url": "https://maps.example/mcp?profile=a&api_key=k1&lang=en#top"}
    assert without_credentials(server, hidden) == {
        "server_url": f"https://maps.example/mcp?profile=a&api_key={HIDDEN}&lang=en#top"
    }
    assert without_credentials({"database_url": "postgresql://ada:k1@db/agents"}, hidden) == {
        "database_url": f"postgresql://ada:{HIDDEN}@db/agents"
    }
    error = PermissionError("403 for 'https://maps.example/v1?api_key=k1' at once")
    assert described(error) == (
        f"PermissionError: 403 for 'https://maps.example/v1?api_key={HIDDEN}' at once"
    )


def test_lone_surrogates_can_be_stored():
    assert Redaction(None).of({"text": ["\ud83d\udcff", "\ud83d!"]}) == {"text": ["📿", "\ufffd!"]}
