"""Costs from the user's price list are None if a price is missing."""

from __future__ import annotations

import pytest
from statehouse.recorder.prices import check, cost_of

from statehouse import InvalidRequestError

PRICES = {"m": {"input": 2, "output": 10, "cache_read": 0.5}, "short": {"input": 2, "output": 10}}


def test_cached_tokens_have_their_own_price():
    tokens = {"input": 1000, "output": 100, "cache_read": 600}
    assert cost_of(PRICES, "m", tokens) == pytest.approx((400 * 2 + 600 * 0.5 + 100 * 10) / 1e6)


def test_without_a_price_there_is_no_cost():
    tokens = {"input": 1000, "output": 100}
    assert cost_of(PRICES, "unknown", tokens) is None
    assert cost_of(PRICES, "m", None) is None
    assert cost_of(PRICES, "short", tokens | {"cache_read": 600}) is None
    assert cost_of(PRICES, "short", tokens) is not None


def test_unknown_token_type_is_rejected():
    with pytest.raises(InvalidRequestError, match="cached_input"):
        check({"m": {"input": 2, "cached_input": 1}})
