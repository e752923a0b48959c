"""Tells a user that their client certificate is about to expire, has expired, or is unusable."""

import logging
import time
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Final

from statehouse_platform import certificates
from statehouse_platform.certificates import Certificate

from statehouse.config import Credentials

_WARNING_PERIOD: Final = timedelta(days=14)
_RENEWAL_ADVICE: Final = "get a new one from `statehousectl cert renew`, and replace the file"

_log = logging.getLogger("statehouse")


def warn_if_expiring(credentials: Credentials) -> None:
    """Log a warning once a day in the last two weeks, or last third, of the validity period."""
    if not (chain := _chain(credentials.certificate, credentials.ca)):
        return
    first = certificates.first_to_expire(chain)
    remaining = first.not_after - _now()
    if timedelta(0) < remaining < min(_WARNING_PERIOD, (first.not_after - first.not_before) / 3):
        _warn_once(_describe(credentials, "expires", chain), remaining.days)


def problem(credentials: Credentials | None) -> str:
    """Return what to tell the user if no connection can succeed with the certificate, or ""."""
    if credentials is None or not (chain := _chain(credentials.certificate, credentials.ca)):
        return ""
    if certificates.first_to_expire(chain).not_after < _now():
        return _describe(credentials, "expired", chain)
    if cause := certificates.grpc_problem(chain):
        return f"the client certificate in {credentials.file} is unusable: {cause}"
    return ""


def has_expired(pem: str) -> bool:
    """Return whether the first certificate in the text, or an issuer of it there, has expired."""
    return any(certificate.not_after < _now() for certificate in _chain(pem, ""))


def _now() -> datetime:
    return datetime.fromtimestamp(time.time_ns() / 1e9, UTC)  # noqa: TID251  # for messages only


def _describe(credentials: Credentials, verb: str, chain: list[Certificate]) -> str:
    first = certificates.first_to_expire(chain)
    subject = "the client certificate" if first is chain[0] else "a CA of the client certificate"
    date = f"{first.not_after:%Y-%m-%d %H:%M} UTC"
    return f"{subject} in {credentials.file} {verb} on {date}: {_RENEWAL_ADVICE}"


@lru_cache(maxsize=64)
def _warn_once(message: str, days_left: int) -> None:
    _log.warning("%s", message)


@lru_cache(maxsize=64)
def _chain(pem: str, ca: str) -> list[Certificate]:
    own = certificates.parse(pem)
    return certificates.chain_in([*own, *certificates.parse(ca)]) if own else []
