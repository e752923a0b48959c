"""Google's resumable uploads, whose SDK reads response headers.

A first request returns the URL of an upload session, and each chunk is then sent to that URL. The
URL grants access to the session and may contain the API key, so its query is not stored. Chunks are
matched by their content instead.
"""

from typing import Any, Final

from statehouse.recorder.redaction import Hide

_OFFSET_HEADER: Final = "x-goog-upload-offset"
_STATUS_HEADER: Final = "x-goog-upload-status"
_URL_HEADER: Final = "x-goog-upload-url"


def is_chunk(request: Any) -> bool:
    """Return whether an HTTP request sends a part of a file to an upload session."""
    return _OFFSET_HEADER in request.headers


def stored_headers(headers: Any, hide: Hide) -> dict[str, str]:
    """Return the response headers that a replay of an upload needs."""
    stored = {_STATUS_HEADER: headers[_STATUS_HEADER]} if _STATUS_HEADER in headers else {}
    if _URL_HEADER in headers:
        address, _, query = headers[_URL_HEADER].partition("?")
        stored[_URL_HEADER] = f"{address}?upload_id={hide(query)}"
    return stored


def must_repeat_on_resume(request: Any, stored: dict[str, str]) -> bool:
    """Return whether this is an upload request, except one that sends a whole file at once."""
    is_whole_file = (
        stored.get(_STATUS_HEADER) == "final" and request.headers.get(_OFFSET_HEADER) == "0"
    )
    return bool(stored) and not is_whole_file
