"""Computes the cost of calls and runs, from the user's price list or from list prices."""

from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final

from statehouse import InvalidRequestError
from statehouse.conversations.prices import estimate_cost
from statehouse.recorder.usage import Usage, tokens_of, usages_of

Prices = Mapping[str, Mapping[str, float]]
"""Per model, the price of a million `input`, `output`, `cache_read` and `cache_write` tokens."""

TOKEN_TYPES: Final = ("input", "output", "cache_read", "cache_write")


def check(prices: Prices | None) -> Prices | None:
    """Validate and return a price list. Raises InvalidRequestError for an unknown token type."""
    for model, price in (prices or {}).items():
        if unknown := set(price) - set(TOKEN_TYPES):
            raise InvalidRequestError(
                f"unknown token type {', '.join(sorted(unknown))} in the price of {model}; use "
                f"{', '.join(TOKEN_TYPES)}, each per million tokens"
            )
    return prices


def billing_of(
    prices: Prices | None, info: Mapping[str, Any], response: dict[str, Any]
) -> dict[str, Any]:
    """Return the `tokens` and `cost` of a model call, or nothing if it reported no usage.

    A price list is never mixed with list prices, because it may be in another currency.
    """
    usages = usages_of(response)
    tokens = tokens_of(usages)
    if tokens is None:
        return {}
    if prices is not None:
        return {"tokens": tokens, "cost": cost_of(prices, info["name"], tokens)}
    costs = [_list_price(usage, info) for usage in usages]
    return {"tokens": tokens, "cost": None if None in costs else round(sum(filter(None, costs)), 9)}


def _list_price(usage: Usage, info: Mapping[str, Any]) -> float | None:
    counts = {f"{name}_tokens": count for name, count in usage.tokens.items()}
    if usage.web_searches:
        counts["web_searches"] = usage.web_searches
    return estimate_cost(
        # A request may name an alias or a deployment.
        (usage.model or info["name"]).removeprefix("models/"),
        counts,
        at=datetime.fromisoformat(info["asked_at"]),
        url=f"https://{info['host']}/" if "host" in info else None,
        service_tier=usage.service_tier,
    )


def cost_of(prices: Prices, model: str, tokens: Mapping[str, int] | None) -> float | None:
    """Return the cost of the tokens, or None if a price is missing."""
    price = prices.get(model)
    if price is None or tokens is None:
        return None
    cache_tokens = sum(tokens.get(name, 0) for name in TOKEN_TYPES[2:])
    counts = {name: tokens.get(name, 0) for name in TOKEN_TYPES} | {
        "input": tokens["input"] - cache_tokens
    }
    if any(count and name not in price for name, count in counts.items()):
        return None
    return round(sum(count * price.get(name, 0) for name, count in counts.items()) / 1e6, 9)


def totals_with(totals: dict[str, Any], info: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's totals with one more finished call."""
    counts = totals.get("calls", {})
    updates = {"calls": counts | {info["kind"]: counts.get(info["kind"], 0) + 1}}
    if tokens := info.get("tokens"):
        sums = totals.get("tokens", {})
        updates["tokens"] = sums | {name: sums.get(name, 0) + tokens[name] for name in tokens}
        if info["cost"] is None:
            updates["unpriced_calls"] = totals.get("unpriced_calls", 0) + 1
        else:
            updates["cost"] = round((totals.get("cost") or 0) + info["cost"], 9)
    return totals | updates
