"""Estimates the cost of model calls from the list prices in genai-prices, without network access.

Requires the `prices` extra. Without it, every cost is None.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime
from functools import cache, lru_cache
from typing import Any, Final

from statehouse.conversations.model import Message, TokenUsage

_DECIMAL_PLACES: Final = 9
"""Enough for the price of one token, and few enough to hide the error of adding floats."""


def estimate_cost(
    model: str,
    usage: Mapping[str, int],
    *,
    at: datetime | None = None,
    url: str | None = None,
    service_tier: str | None = None,
) -> float | None:
    """Estimate the cost of one model call.

    Do not pass the sum of several calls: many models charge more per token for a long prompt.

    Args:
        model: The model's name, such as "gpt-5".
        usage: Counts by their genai-prices names, as returned by `TokenUsage.to_dict()`.
        at: When the call was made, since prices change. Defaults to now.
        url: The URL that was called. If it is not that of a known provider, the provider is
            inferred from the model's name.
        service_tier: The tier that served the call, such as "flex".

    Returns:
        The cost in US dollars. None if the extra is not installed, the model is unknown, or the
        counts are inconsistent.
    """
    library = _library()
    if library is None:
        return None
    context = {"service_tier": service_tier} if service_tier else None
    # The URL may be that of a proxy, which has no prices. Then try the model's name alone.
    provider_urls = [None] if url is None else [url, None]
    for provider_url in provider_urls:
        try:
            price = library.calc_price(
                library.Usage(**usage),
                model,
                provider_api_url=provider_url,
                genai_request_timestamp=at,
                price_context=context,
            )
        except (LookupError, ValueError, ArithmeticError):
            continue
        return round(float(price.total_price), _DECIMAL_PLACES)
    return None


def cost_of_messages(messages: Iterable[Message], at: datetime | None = None) -> float | None:
    """Estimate the cost of the model calls that wrote these messages.

    Args:
        messages: Messages of a conversation. Those without a `usage` are skipped.
        at: When the calls were made. Defaults to now.

    Returns:
        The total in US dollars. None if no message has a usage, or if any price is unknown.
    """
    total = None
    for message in messages:
        if message.usage is None:
            continue
        cost = _cost_of_call(message.model, message.usage, at)
        if cost is None:
            return None
        total = round((total or 0) + cost, _DECIMAL_PLACES)
    return total


@lru_cache(maxsize=16_384)
def _cost_of_call(model: str, usage: TokenUsage, at: datetime | None) -> float | None:
    """The console adds up all calls of a live run after each step."""
    return estimate_cost(model, usage.to_dict(), at=at)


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
