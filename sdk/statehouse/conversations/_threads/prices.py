"""Estimates the cost of model calls from the list prices in genai-prices, without network access.

Requires the `prices` extra. Without it, every cost is None.

The library falls back to a model's standard rates for a tier or a kind of token that it has no
price for. This module notices that, and makes the cost a lower bound, or None if it may be less.
"""

from collections.abc import Iterable
from datetime import datetime
from functools import cache, lru_cache, partial
from typing import Any, Final, NamedTuple

from statehouse.conversations.model import UNKNOWN_TIER, Billing, Message, TokenUsage

_DECIMAL_PLACES: Final = 9
"""Enough for the price of one token, and few enough to hide the error of adding floats."""
_DEARER_RATES: Final = {
    "cache_write_tokens": "cache_write_mtok",
    "cache_write_1h_tokens": "cache_write_1h_mtok",
    "input_audio_tokens": "input_audio_mtok",
    "output_audio_tokens": "output_audio_mtok",
}
"""The kinds of token that cost at least as much as plain text, and the names of their rates."""


class Cost(NamedTuple):
    """An estimate in US dollars, and whether the calls may have cost more at list prices."""

    dollars: float
    is_lower_bound: bool = False


def cost_of_messages(messages: Iterable[Message], at: datetime | None = None) -> Cost | None:
    """Estimate the cost of the model calls that wrote these messages.

    Each is priced separately, because many models charge more per token for a long prompt.

    Args:
        messages: Messages of a conversation. Those without a `usage` are skipped.
        at: When the calls were made, since prices change. Defaults to now.

    Returns:
        The total. None if no message has a usage, or if any price is unknown.
    """
    return sum_of_costs(
        _cost_of_call(message.model, message.usage, message.billing or Billing(), at)
        for message in messages
        if message.usage
    )


def sum_of_costs(costs: Iterable[Cost | None]) -> Cost | None:
    """Return the sum, or None if there are no costs or one of them is unknown."""
    known = []
    for cost in costs:
        if cost is None:
            return None
        known.append(cost)
    dollars = round(sum(cost.dollars for cost in known), _DECIMAL_PLACES)
    return Cost(dollars, any(cost.is_lower_bound for cost in known)) if known else None


@lru_cache(maxsize=16_384)
def _cost_of_call(
    model: str, usage: TokenUsage, billing: Billing, at: datetime | None
) -> Cost | None:
    """The console adds up all calls of a live run after each step."""
    if billing.is_cached:
        return Cost(0.0) if has_list_prices() else None
    candidates = _possible_rates(model, billing.tier, at)
    if not candidates or (usage.cache_read_tokens and candidates[0].cache_read_mtok is None):
        return None
    counts = {
        "input_tokens": usage.input_tokens,
        "output_tokens": usage.output_tokens,
        "cache_read_tokens": usage.cache_read_tokens,
        "cache_write_tokens": usage.cache_write_tokens,
        "cache_write_1h_tokens": billing.cache_write_1h_tokens,
        "input_audio_tokens": billing.input_audio_tokens,
        "output_audio_tokens": billing.output_audio_tokens,
        "output_reasoning_tokens": billing.output_reasoning_tokens,
    }
    try:
        used = _library().Usage(**{name: count for name, count in counts.items() if count})
        price = min(rates.calc_price(used)["total_price"] for rates in candidates)
    except (ValueError, ArithmeticError):  # The counts are inconsistent.
        return None
    lacks_rate = any(
        counts[name] and getattr(candidates[0], rate) is None
        for name, rate in _DEARER_RATES.items()
    )
    return Cost(float(price), billing.is_partial or lacks_rate or len(candidates) > 1)


@lru_cache(maxsize=1024)
def _possible_rates(model: str, tier: str, at: datetime | None) -> tuple[Any, ...]:
    """Return the library's rates for a tier, if it has them. An unknown tier may have several."""
    library = _library()
    if library is None:
        return ()
    look_up = partial(library.calc_price, library.Usage(), model, genai_request_timestamp=at)
    try:
        found = look_up()
    except (LookupError, ValueError):
        return ()
    if not tier:
        return (found.model_price,)
    names = [tier]
    if tier == UNKNOWN_TIER:
        names = ["flex", "priority", "fast"]
        if found.provider.id == "google":
            names.append("batch")  # The lowest rates, for models whose flex rates are not listed.
    candidates = [found.model_price] if tier == UNKNOWN_TIER else []
    for name in names:
        # Providers differ in what they call a tier.
        context = dict.fromkeys(("service_tier", "speed", "processing"), name)
        rates = look_up(price_context=context).model_price
        if rates != found.model_price:
            candidates.append(rates)
    return tuple(candidates)


def has_list_prices() -> bool:
    """Return whether the `prices` extra is installed."""
    return _library() is not None


@cache
def _library() -> Any:
    """Return the genai-prices module, or None if it is not installed."""
    try:
        import genai_prices  # Optional, and slow to import.
    except ModuleNotFoundError:
        return None
    return genai_prices
