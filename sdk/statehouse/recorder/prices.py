"""Computes the cost of calls and runs from the user's price list. No prices are built in."""

from collections.abc import Mapping
from typing import Any, Final

from statehouse import InvalidRequestError

Prices = Mapping[str, Mapping[str, float]]
"""Per model, the price of a million `input`, `output`, `cache_read` and `cache_write` tokens."""

NAMES: Final = ("input", "output", "cache_read", "cache_write")


def check(prices: Prices | None) -> Prices:
    """Validate and return a price list. Raises InvalidRequestError for an unknown token type."""
    for model, price in (prices or {}).items():
        if unknown := set(price) - set(NAMES):
            raise InvalidRequestError(
                f"unknown token type {', '.join(sorted(unknown))} in the price of {model}; use "
                f"{', '.join(NAMES)}, each per million tokens"
            )
    return prices or {}


def cost_of(prices: Prices, model: str, tokens: Mapping[str, int] | None) -> float | None:
    """Return the cost of the tokens, or None if a price is missing."""
    price = prices.get(model)
    if price is None or tokens is None:
        return None
    cached = sum(tokens.get(name, 0) for name in NAMES[2:])
    counts = dict(tokens) | {"input": tokens["input"] - cached}
    if any(count and name not in price for name, count in counts.items()):
        return None
    return round(sum(count * price.get(name, 0) for name, count in counts.items()) / 1e6, 9)


def totals_with(totals: dict[str, Any], info: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's totals with one more finished call."""
    counts = totals.get("calls", {})
    added = {"calls": counts | {info["kind"]: counts.get(info["kind"], 0) + 1}}
    if tokens := info.get("tokens"):
        sums = totals.get("tokens", {})
        added["tokens"] = sums | {name: sums.get(name, 0) + tokens[name] for name in tokens}
        if info["cost"] is None:
            added["unpriced_calls"] = totals.get("unpriced_calls", 0) + 1
        else:
            added["cost"] = round((totals.get("cost") or 0) + info["cost"], 9)
    return totals | added
