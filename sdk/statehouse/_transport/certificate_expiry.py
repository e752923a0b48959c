"""Warns a user that their client certificate is about to expire, or has expired."""

import logging
import re
import time
from base64 import b64decode
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Final

from statehouse.config import Credentials

_WARNING_PERIOD: Final = timedelta(days=14)
_PEM_CERTIFICATE: Final = re.compile(r"-----BEGIN CERTIFICATE-----(.*?)-----END", re.DOTALL)
_VERSION_TAG: Final = 0xA0
_UTC_TIME_TAG: Final = 0x17
_RENEWAL_ADVICE: Final = "get a new one from `statehousectl cert renew`, and replace the file"

_log = logging.getLogger("statehouse")


def warn_if_expiring(credentials: Credentials) -> None:
    """Log a warning once a day in the last two weeks, or last third, of the validity period."""
    if (validity := _validity(credentials.certificate)) is None:
        return
    not_before, not_after = validity
    remaining = not_after - _now()
    if timedelta(0) < remaining < min(_WARNING_PERIOD, (not_after - not_before) / 3):
        _warn_once(_describe(credentials, "expires", not_after), remaining.days)


def expired_message(credentials: Credentials | None) -> str:
    """Return what to tell the user if the certificate has expired, otherwise ""."""
    if credentials is None or (validity := _validity(credentials.certificate)) is None:
        return ""
    return _describe(credentials, "expired", validity[1]) if validity[1] < _now() else ""


def has_expired(pem: str) -> bool:
    """Return whether the first certificate in the text has expired."""
    return (validity := _validity(pem)) is not None and validity[1] < _now()


def _now() -> datetime:
    return datetime.fromtimestamp(time.time_ns() / 1e9, UTC)  # noqa: TID251  # for messages only


def _describe(credentials: Credentials, verb: str, not_after: datetime) -> str:
    date = f"{not_after:%Y-%m-%d %H:%M} UTC"
    return f"the client certificate in {credentials.file} {verb} on {date}: {_RENEWAL_ADVICE}"


@lru_cache(maxsize=64)
def _warn_once(message: str, days_left: int) -> None:
    _log.warning("%s", message)


@lru_cache(maxsize=64)
def _validity(pem: str) -> tuple[datetime, datetime] | None:
    """Return notBefore and notAfter (RFC 5280 §4.1), or None without a readable certificate.

    The SDK does not depend on `cryptography`, and `ssl` decodes only a peer's certificate. The
    dates are only reported, and grant nothing.
    """
    if (match := _PEM_CERTIFICATE.search(pem)) is None:
        return None
    try:
        certificate = _der_elements(b64decode(match[1]))[0][1]
        to_be_signed = _der_elements(certificate)[0][1]
        _serial, _algorithm, _issuer, validity, *_ = [
            content for tag, content in _der_elements(to_be_signed) if tag != _VERSION_TAG
        ]
        not_before, not_after = [_parse_time(*element) for element in _der_elements(validity)]
    except (ValueError, IndexError):
        return None
    return not_before, not_after


def _der_elements(der: bytes) -> list[tuple[int, bytes]]:
    """Split consecutive DER elements into their tags and contents."""
    elements = []
    while der:
        start, length = 2, der[1]
        if length > 0x7F:
            start += length & 0x7F
            length = int.from_bytes(der[2:start], "big")
        elements.append((der[0], der[start : start + length]))
        der = der[start + length :]
    return elements


def _parse_time(tag: int, content: bytes) -> datetime:
    year = "%y" if tag == _UTC_TIME_TAG else "%Y"
    return datetime.strptime(content.decode("ascii"), f"{year}%m%d%H%M%S%z")
