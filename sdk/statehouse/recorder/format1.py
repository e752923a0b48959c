"""Builds requests in the legacy recording format (version 1), to match calls recorded in it.

That format kept no trace of secrets, and only the type of values such as a Path or a Decimal.
Nothing here is ever stored.
"""

import dataclasses
import json
import math
import re
from collections.abc import Mapping
from enum import Enum
from hashlib import sha256
from typing import Any, Final

from statehouse.recorder import providers
from statehouse.recorder.calls import MODEL, TOOL, CallRequest
from statehouse.recorder.redaction import HIDDEN, without_credentials, without_keys

_OMITTED_VALUE: Final = re.compile(rf'{HIDDEN}|"<[\w.<>]+>"|"\*{{10}}"')


def tool_request(name: str, arguments: Mapping[str, Any]) -> CallRequest:
    """Build the request of a tool call."""
    encoded = {parameter: _plain_or_type(value) for parameter, value in arguments.items()}
    return CallRequest(TOOL, name, {"arguments": _without_credentials(encoded)})


def model_request(request: Any, content: bytes) -> CallRequest:
    """Build the request of an HTTP call."""
    fields: dict[str, Any] = {"target": providers.target_of(request)}
    if content:
        try:
            fields["body"] = _without_credentials(json.loads(content))
        except ValueError:
            upload, content = providers.upload_of(request, content)
            fields["body"] = upload | {"sha256": sha256(content).hexdigest()}
    elif query := without_keys(f"?{request.url.query.decode()}")[1:]:
        fields["query_sha256"] = sha256(query.encode()).hexdigest()
    model = providers.model_of(fields["target"], fields.get("body"))
    return CallRequest(MODEL, model or fields["target"], fields)


def is_complete(call_request: CallRequest) -> bool:
    """Whether the request holds all of its values."""
    return not _OMITTED_VALUE.search(json.dumps(call_request.request))


def _without_credentials(body: Any) -> Any:
    return without_credentials(body, lambda _: HIDDEN, in_json_text=False)


def _plain_or_type(value: Any) -> Any:
    try:
        return _plain(value)
    except Exception:  # A reference cycle, or the value's own code raised.
        return f"<{type(value).__qualname__}>"


def _plain(value: Any) -> Any:
    if value is None or isinstance(value, str | bool | int):
        return value.value if isinstance(value, Enum) else value
    if isinstance(value, float):
        return value if math.isfinite(value) else str(value)
    if isinstance(value, dict):
        return {str(name): _plain(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if isinstance(value, set | frozenset):
        return sorted(map(_plain, value), key=repr)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        names = (field.name for field in dataclasses.fields(value))
        return {name: _plain(getattr(value, name)) for name in names}
    if callable(dump := getattr(value, "model_dump", None)) and not isinstance(value, type):
        return _plain(dump(mode="json"))
    if callable(isoformat := getattr(value, "isoformat", None)):
        return isoformat()
    return f"<{type(value).__qualname__}>"
