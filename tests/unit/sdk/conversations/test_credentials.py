"""The rule for the names of credentials."""

import json

import pytest
from statehouse.conversations.credentials import is_credential, with_redacted_field
from statehouse.models import Preview

CREDENTIALS = """api_key OPENAI_API_KEY apiKey x-api-key apikey api_key_openai api_keys stripe_key
    key token access_token githubToken accesstoken token_v2 refresh_tokens password db.password
    password_hash client_secret AWS_SECRET_ACCESS_KEY credentials Authorization auth auth_header
    cookie jwt private_key_pem sentry_dsn DATABASE_URL connection_string conn_string POSTGRES_URI
    redisUrl mongodb_uri"""
OTHERS = """max_tokens ls_max_tokens maxTokens token_count tokenizer author auth_method user_id
    langgraph_auth_user_id project_key cache_key idempotencyKey monkey keyword secretary bypass path
    model thread_id"""


def test_names():
    assert [name for name in CREDENTIALS.split() if not is_credential(name)] == []
    assert [name for name in OTHERS.split() if is_credential(name)] == []


@pytest.mark.parametrize("encode", [str, str.encode])
def test_no_preview_has_any_part_of_a_credential(encode):
    metadata = {"note": 'a "quote": \\', "tools": [{"token": "§§§"}], "api_key": "§§§"}
    record = {"key": "visible", "metadata": metadata}
    text = json.dumps(record, ensure_ascii=False, separators=(",", ":"))
    for length in range(len(text) + 1):
        preview = Preview(encode(text[:length]), len(text))
        shown = with_redacted_field(preview, "metadata")
        assert (shown == preview) == ('"token":' not in text[:length])
        assert "§" not in str(shown)
    assert with_redacted_field(record, "metadata") == {
        "key": "visible",
        "metadata": metadata | {"tools": [{"token": "<redacted>"}], "api_key": "<redacted>"},
    }
