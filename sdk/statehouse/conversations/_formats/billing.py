"""Reads what the price of a model call depends on, in the forms that providers report it."""

from dataclasses import replace
from typing import Any, Final

from statehouse.conversations._formats.content import as_dict, as_list, as_text, count_of, usage_of
from statehouse.conversations.model import UNKNOWN_TIER, Billing, TokenUsage

_STANDARD_TIERS: Final = ("", "auto", "default", "standard", "on_demand")
_HOSTED_TOOL_BLOCKS: Final = (
    "code_interpreter_call",
    "file_search_call",
    "image_generation_call",
    "server_tool_call",
    "server_tool_use",
    "web_search_call",
)
"""The content blocks of tools that the provider runs, and may charge for."""


def tier_in(fields: dict[str, Any]) -> str:
    """Return the service tier that a provider's fields name, or "" for the standard one."""
    for field in ("speed", "service_tier", "traffic_type"):
        tier = as_text(fields.get(field)).lower().removeprefix("on_demand_")
        if tier not in _STANDARD_TIERS and not tier.endswith("unspecified"):
            return tier
    return ""


def anthropic_billing(usage: dict[str, Any]) -> Billing:
    """Convert the `usage` of Anthropic's Messages API."""
    lifetimes = as_dict(usage.get("cache_creation"))
    written = count_of(usage.get("cache_creation_input_tokens"))
    lacks_lifetime = written > sum(map(count_of, lifetimes.values()))
    has_hosted_tools = any(map(count_of, as_dict(usage.get("server_tool_use")).values()))
    # The top-level counts leave out other iterations, such as a compaction.
    has_other_iterations = any(
        as_dict(item).get("type") != "message" for item in as_list(usage.get("iterations"))
    )
    is_regional = usage.get("inference_geo") == "us"
    return Billing(
        tier=tier_in(usage),
        cache_write_1h_tokens=count_of(lifetimes.get("ephemeral_1h_input_tokens")),
        is_partial=lacks_lifetime or has_hosted_tools or has_other_iterations or is_regional,
    )


def gemini_billing(usage: dict[str, Any], *, is_grounded: bool) -> Billing:
    """Convert the `usage_metadata` of Google's Gen AI SDK."""

    def tokens(field: str, modality: str) -> int:
        details = map(as_dict, as_list(usage.get(field)))
        counts = (item.get("token_count") for item in details if item.get("modality") == modality)
        return sum(map(count_of, counts))

    return Billing(
        tier=tier_in(usage),
        input_audio_tokens=tokens("prompt_tokens_details", "AUDIO"),
        output_audio_tokens=tokens("candidates_tokens_details", "AUDIO"),
        output_reasoning_tokens=count_of(usage.get("thoughts_token_count")),
        is_partial=is_grounded or tokens("candidates_tokens_details", "IMAGE") > 0,
    )


def langchain_usage(message: dict[str, Any]) -> tuple[TokenUsage | None, Billing | None]:
    """Convert the `usage_metadata` and the `response_metadata` of a LangChain message."""
    counts = as_dict(message.get("usage_metadata"))
    if not counts:
        return None, None
    # That is how LangChain marks a reply from its cache. It keeps the counts of the first call.
    if counts.get("total_cost") == 0:
        return TokenUsage(), Billing(is_cached=True)
    response = as_dict(message.get("response_metadata"))
    inputs = as_dict(counts.get("input_token_details"))
    outputs = as_dict(counts.get("output_token_details"))
    written_for_1h = count_of(inputs.get("ephemeral_1h_input_tokens"))
    with_lifetime = written_for_1h + count_of(inputs.get("ephemeral_5m_input_tokens"))
    written = max(with_lifetime, _in_any_tier(inputs, "cache_creation"))
    usage = usage_of(
        input_tokens=counts.get("input_tokens"),
        output_tokens=counts.get("output_tokens"),
        cache_read_tokens=_in_any_tier(inputs, "cache_read"),
        cache_write_tokens=written,
    )
    original = as_dict(response.get("usage"))
    if "cache_creation_input_tokens" in original:
        billing = anthropic_billing(original)
    else:
        is_claude = "claude" in as_text(response.get("model_name") or response.get("model"))
        billing = Billing(
            tier=_langchain_tier(response, inputs),
            cache_write_1h_tokens=written_for_1h,
            input_audio_tokens=count_of(inputs.get("audio")),
            output_audio_tokens=count_of(outputs.get("audio")),
            output_reasoning_tokens=_in_any_tier(outputs, "reasoning"),
            is_partial=is_claude and written > with_lifetime,
        )
    blocks = as_list(message.get("content"))
    if any(as_dict(block).get("type") in _HOSTED_TOOL_BLOCKS for block in blocks):
        billing = replace(billing, is_partial=True)
    return usage, billing


def _in_any_tier(details: dict[str, Any], name: str) -> int:
    """`ChatOpenAI` puts the tier before the name of a count, as in `flex_cache_read`."""
    return sum(count_of(count) for key, count in details.items() if str(key).endswith(name))


def _langchain_tier(response: dict[str, Any], inputs: dict[str, Any]) -> str:
    for tier in ("flex", "priority"):
        if tier in inputs:
            return tier
    # Google's classes never keep the tier, and Anthropic's does not when it streams.
    drops_tier = response.get("model_provider") in ("anthropic", "google_genai", "google_vertexai")
    return tier_in(response) or (UNKNOWN_TIER if drops_tier else "")
