"""Extracts what a model call is billed for from the usage fields of its response."""

from collections import Counter
from dataclasses import dataclass
from typing import Any, Final

from statehouse.recorder.providers import at, items_of

_REQUIRED_COUNTS: Final = ("input", "output")
_PATHS_BY_COUNT: Final = {
    "input": ("prompt_tokens", "input_tokens", "promptTokenCount", "total_input_tokens"),
    "output": ("completion_tokens", "output_tokens", "candidatesTokenCount", "total_output_tokens"),
    "cache_read": (
        "cache_read_input_tokens",
        "prompt_tokens_details.cached_tokens",
        "input_tokens_details.cached_tokens",
        "prompt_cache_hit_tokens",
        "num_cached_tokens",
        "cached_tokens",
        "cachedContentTokenCount",
        "total_cached_tokens",
    ),
    "cache_write": (
        "cache_creation_input_tokens",
        "prompt_tokens_details.cache_write_tokens",
        "input_tokens_details.cache_write_tokens",
    ),
    "cache_write_1h": ("cache_creation.ephemeral_1h_input_tokens",),
    "output_reasoning": (
        "completion_tokens_details.reasoning_tokens",
        "output_tokens_details.reasoning_tokens",
        "output_tokens_details.thinking_tokens",
        "thoughtsTokenCount",
        "total_thought_tokens",
    ),
    "input_audio": (
        "prompt_tokens_details.audio_tokens",
        "input_token_details.audio_tokens",
        "promptTokensDetails.AUDIO",
    ),
    "cache_audio_read": ("cacheTokensDetails.AUDIO",),
    "output_audio": ("completion_tokens_details.audio_tokens", "candidatesTokensDetails.AUDIO"),
    "input_image": ("input_tokens_details.image_tokens", "promptTokensDetails.IMAGE"),
    "cache_image_read": ("cacheTokensDetails.IMAGE",),
    "output_image": (
        "output_tokens_details.image_tokens",
        "completion_tokens_details.image_tokens",
        "candidatesTokensDetails.IMAGE",
    ),
}
"""Where providers report each count. With the suffix `_tokens`, the keys are genai-prices names."""


@dataclass(frozen=True, slots=True)
class Usage:
    """The billable usage of one model. A call with compaction or an advisor model has several."""

    model: str
    """The model that the response names, or ""."""
    tokens: dict[str, int]
    """The `input` and `output` token counts, and their nonzero subcategories."""
    web_searches: int = 0
    service_tier: str = ""


def tokens_of(usages: list[Usage]) -> dict[str, int] | None:
    """Return the sum of the tokens, or None if there are none: some models bill by the second."""
    total = Counter[str]()
    for usage in usages:
        total.update(usage.tokens)
    return dict(total) if any(total.values()) else None


def usages_of(response: dict[str, Any]) -> list[Usage]:
    """Return the usage that a recorded response reports. In a stream, later counts win."""
    fields: dict[str, Any] = {}
    model = tier = ""
    searches = 0
    for item in items_of(response):
        for result in (item, *(at(item, name) for name in ("response", "message", "interaction"))):
            model = _text(result, "model") or _text(result, "modelVersion") or model
            tier = _text(result, "service_tier") or tier
            if isinstance(output := at(result, "output"), list):
                searches = sum(at(part, "action", "type") == "search" for part in output)
            for path in (("x_groq", "usage"), ("usageMetadata",), ("usage",)):
                if isinstance(usage := at(result, *path), dict):
                    fields |= {name: value for name, value in usage.items() if value is not None}
    searches = _count(fields, "server_tool_use.web_search_requests") or searches
    tier = _text(fields, "service_tier") or tier
    # Anthropic's own totals leave out compaction and advisors.
    iterations = fields.get("iterations")
    parts = iterations if isinstance(iterations, list) and iterations else [fields]
    return [
        Usage(_text(part, "model") or model, _tokens(part), 0 if index else searches, tier)
        for index, part in enumerate(parts)
    ]


def _tokens(fields: Any) -> dict[str, int]:
    tokens = {name: _count(fields, *paths) for name, paths in _PATHS_BY_COUNT.items()}
    if at(fields, "prompt_tokens") is None:
        # Anthropic's input excludes the cache, and Google's totals exclude tools and reasoning.
        tokens["input"] += _count(fields, "cache_read_input_tokens")
        tokens["input"] += _count(fields, "cache_creation_input_tokens")
        tokens["input"] += _count(fields, "toolUsePromptTokenCount", "total_tool_use_tokens")
        tokens["output"] += _count(fields, "thoughtsTokenCount", "total_thought_tokens")
    elif tokens["output"]:
        # Some OpenAI-compatible APIs include reasoning only in the total.
        tokens["output"] = max(tokens["output"], _count(fields, "total_tokens") - tokens["input"])
    return {name: count for name, count in tokens.items() if count or name in _REQUIRED_COUNTS}


def _count(fields: Any, *paths: str) -> int:
    """Return the first positive count at these paths, or 0."""
    for path in paths:
        name, _, detail = path.partition(".")
        value = at(fields, name)
        if isinstance(value, list):  # Google lists its counts by modality.
            matches = (at(part, "tokenCount") for part in value if at(part, "modality") == detail)
            value = next(matches, None)
        elif detail:
            value = at(value, detail)
        if type(value) is int and 0 < value < 2**53:
            return value
    return 0


def _text(node: Any, name: str) -> str:
    value = at(node, name)
    return value if isinstance(value, str) else ""
