"""Tests cost estimates with the real genai-prices package."""

from datetime import UTC, datetime

import pytest
from statehouse.conversations._threads.prices import cost_of_messages, estimate_cost
from statehouse.conversations.model import Message, TokenUsage

AT = datetime(2025, 10, 1, tzinfo=UTC)


def test_list_price_with_cached_tokens():
    usage = TokenUsage(input_tokens=1000, output_tokens=100, cache_read_tokens=600).to_dict()
    expected = pytest.approx((400 * 1.25 + 600 * 0.125 + 100 * 10) / 1e6)
    for url in (None, "https://api.openai.com/v1/responses", "http://gateway.internal/v1"):
        assert estimate_cost("gpt-5", usage, at=AT, url=url) == expected


@pytest.mark.parametrize(
    ("model", "usage"),
    [
        ("scripted", {"input_tokens": 1}),
        ("", {"input_tokens": 1}),
        ("gpt-5", {"input_tokens": -1}),
        ("gpt-5", {"input_tokens": 1, "cache_read_tokens": 2}),
    ],
)
def test_unknown_models_and_inconsistent_counts_have_no_cost(model, usage):
    assert estimate_cost(model, usage) is None


def test_each_message_is_priced_separately():
    """This model charges double for a prompt of more than 200,000 tokens."""
    answer = Message("assistant", model="gemini-2.5-pro", usage=TokenUsage(150_000))
    assert cost_of_messages([Message("user"), answer, answer], AT) == pytest.approx(0.3 * 1.25)
    assert cost_of_messages([answer, Message("assistant", usage=TokenUsage(1))], AT) is None
    assert cost_of_messages([Message("user")], AT) is None
