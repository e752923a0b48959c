"""Each provider's usage fields are counted once."""

import pytest
from statehouse.recorder.usage import tokens_of, usages_of

MESSAGE = {"input_tokens": 200, "output_tokens": 10}
COMPACTION_USAGE = {"input_tokens": 55_000, "output_tokens": 100, "cache_creation_input_tokens": 7}
COMPACTION_USAGE |= {"cache_creation": {"ephemeral_1h_input_tokens": 4}}
CHAT_USAGE = {"prompt_tokens": 200, "completion_tokens": 10}
AUDIO = [
    {"modality": "TEXT", "tokenCount": 50},
    {"modality": "AUDIO", "tokenCount": 150},
]


@pytest.mark.parametrize(
    ("usage", "expected"),
    [
        (
            MESSAGE | {"iterations": [COMPACTION_USAGE, MESSAGE]},
            {"input": 55_207, "output": 110, "cache_write": 7, "cache_write_1h": 4},
        ),
        (CHAT_USAGE | {"prompt_tokens_details": {"cache_write_tokens": 90}}, {"cache_write": 90}),
        (MESSAGE | {"input_tokens_details": {"cache_write_tokens": 90}}, {"cache_write": 90}),
        (
            CHAT_USAGE | {"completion_tokens_details": {"reasoning_tokens": 6}},
            {"output_reasoning": 6},
        ),
        (CHAT_USAGE | {"total_tokens": 300}, {"output": 100}),
        (CHAT_USAGE | {"prompt_cache_hit_tokens": 64}, {"cache_read": 64}),
        # LiteLLM reports a count in both OpenAI's and Anthropic's fields.
        (
            CHAT_USAGE
            | {"cache_read_input_tokens": 64, "prompt_tokens_details": {"cached_tokens": 64}},
            {"cache_read": 64},
        ),
        (
            {
                "promptTokenCount": 200,
                "candidatesTokenCount": 10,
                "promptTokensDetails": AUDIO,
            },
            {"input_audio": 150},
        ),
        (MESSAGE | {"cache_read_input_tokens": True, "iterations": []}, {}),
    ],
)
def test_tokens(usage, expected):
    tokens = tokens_of(usages_of({"body": {"usage": usage}}))
    assert tokens == {"input": 200, "output": 10} | expected


def test_an_advisor_is_billed_as_its_own_model():
    iterations = [MESSAGE, MESSAGE | {"model": "large"}]
    usage = {"iterations": iterations, "server_tool_use": {"web_search_requests": 2}}
    usages = usages_of({"body": {"model": "small", "usage": usage}})
    assert [(usage.model, usage.web_searches) for usage in usages] == [("small", 2), ("large", 0)]
