"""Reads a client's settings: arguments, then the environment, then defaults.

STATEHOUSE_URL (host:port, several divided by commas), STATEHOUSE_CREDENTIALS (a file), or instead
STATEHOUSE_TOKEN with STATEHOUSE_CA (a file, or its text), STATEHOUSE_NAMESPACE, STATEHOUSE_TIMEOUT
(seconds) and STATEHOUSE_TRACING (1 or 0) are all the environment it reads.
"""

from __future__ import annotations

import math
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Final

from statehouse.errors import InvalidRequestError

if TYPE_CHECKING:
    from collections.abc import Mapping
    from os import PathLike

DEFAULT_URL: Final = "localhost:50051"
DEFAULT_PORT: Final = 50051
DEFAULT_NAMESPACE: Final = "default"
DEFAULT_TIMEOUT_S: Final = 30.0
WAIT_S_MAX: Final = 1e9
"""30 years: gRPC takes longer ones for the past, or for ever."""


@dataclass(frozen=True, slots=True)
class Credentials:
    """Whom a client trusts, in PEM, and who it is: by a certificate with its key, or by a token."""

    ca: str
    certificate: str = ""
    key: str = field(default="", repr=False)
    token: str = field(default="", repr=False)
    file: Path | None = None
    """Where they come from."""
    changed: tuple[int, int, int] = (0, 0, 0)
    """Tells one state of the file from another."""

    def renewed(self) -> Credentials:
        """What the file holds now; these, if it has not changed or cannot be read."""
        try:
            if self.file is None or _state_of(self.file) == self.changed:
                return self
            return _read(self.file)[1]
        except (OSError, InvalidRequestError):
            return self


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientConfig:
    """The settings of one client; `timeout_s` bounds each call with all its retries."""

    endpoints: tuple[str, ...]
    namespace: str = DEFAULT_NAMESPACE
    timeout_s: float = DEFAULT_TIMEOUT_S
    credentials: Credentials | None = None
    """None: nothing is encrypted."""
    tracing: bool = False


def resolve(
    url: str | Sequence[str] | None,
    namespace: str | None,
    timeout: float | timedelta | None,
    environment: Mapping[str, str],
    credentials: str | PathLike[str] | None = None,
    tracing: bool | None = None,
) -> ClientConfig:
    """The configuration; InvalidRequestError names the setting that is wrong."""
    file = environment.get("STATEHOUSE_CREDENTIALS") if credentials is None else credentials
    known_url, known = _read(file) if file else (DEFAULT_URL, None)
    if credentials is None and environment.get("STATEHOUSE_TOKEN"):
        known = _with_token(known, environment)
    if namespace is not None and not (namespace and isinstance(namespace, str)):
        # Such as the port of Statehouse("localhost", 50051).
        raise InvalidRequestError(f"namespace is {namespace!r}; pass a name, or omit it")
    return ClientConfig(
        endpoints=_endpoints(
            environment.get("STATEHOUSE_URL") or known_url if url is None or url == "" else url
        ),
        namespace=namespace or environment.get("STATEHOUSE_NAMESPACE") or DEFAULT_NAMESPACE,
        timeout_s=_timeout_s(timeout, environment.get("STATEHOUSE_TIMEOUT")),
        credentials=known,
        tracing=_is_on(environment.get("STATEHOUSE_TRACING")) if tracing is None else tracing,
    )


def _is_on(setting: str | None) -> bool:
    if setting not in (None, "", "0", "1"):
        raise InvalidRequestError(f"STATEHOUSE_TRACING is {setting!r}; use 1 or 0")
    return setting == "1"


def _read(file: str | PathLike[str]) -> tuple[str, Credentials]:
    """The endpoints and the credentials in a file that `statehousectl cert` made."""
    path = Path(file).absolute()
    try:
        # Before it is read: a file that changes meanwhile is read once more.
        changed = _state_of(path)
        facts = tomllib.loads(path.read_text("utf-8"))
        if "token" in facts:
            facts = {"certificate": "", "key": "", **facts}
        texts = [facts[name] for name in ("url", "ca", "certificate", "key")]
        texts.append(facts.get("token", ""))
    except OSError as error:
        raise InvalidRequestError(f"credentials {file}: {error.strerror}") from None
    except (KeyError, ValueError) as error:
        raise InvalidRequestError(
            f"credentials file {file} lacks {error}; use a file created by `statehousectl token"
            " create` or `statehousectl cert`"
            if isinstance(error, KeyError)
            else f"credentials file {file} is not valid TOML: {error}"
        ) from None
    if not all(isinstance(text, str) for text in texts):
        raise InvalidRequestError(f"credentials file {file}: all values must be strings")
    url, ca, certificate, key, token = texts
    return url, Credentials(ca, certificate, key, token, path, changed)


def _state_of(file: Path) -> tuple[int, int, int]:
    state = file.stat()
    return state.st_ino, state.st_size, state.st_mtime_ns


def credentials_with(config: ClientConfig, token: str) -> str:
    """A file of credentials for the same cluster; InvalidRequestError if it does not encrypt."""
    if config.credentials is None:
        raise InvalidRequestError(
            "cannot send a token to a cluster without TLS: start its nodes with --certs-dir"
        )
    ca = config.credentials.ca.strip()
    return f'url = "{",".join(config.endpoints)}"\ntoken = "{token}"\nca = """\n{ca}\n"""\n'


def _with_token(known: Credentials | None, environment: Mapping[str, str]) -> Credentials:
    """The credentials with the token of the environment, which is never sent unencrypted."""
    ca = environment.get("STATEHOUSE_CA", "")
    if ca and not ca.lstrip().startswith("-----BEGIN"):
        try:
            with open(ca, encoding="ascii") as opened:
                ca = opened.read()
        except (OSError, UnicodeError) as error:
            reason = getattr(error, "strerror", "it is not a text file")
            raise InvalidRequestError(f"STATEHOUSE_CA: {ca!r:.80}: {reason}") from None
    ca = ca or (known.ca if known else "")
    if not ca:
        raise InvalidRequestError(
            "STATEHOUSE_TOKEN is set, but tokens require TLS: set STATEHOUSE_CA to the cluster's"
            " CA certificate, ca.crt"
        )
    return Credentials(ca, token=environment["STATEHOUSE_TOKEN"])


def _endpoints(url: str | Sequence[str]) -> tuple[str, ...]:
    parts = url.split(",") if isinstance(url, str) else url
    if not isinstance(parts, Sequence) or not all(isinstance(part, str) for part in parts):
        raise InvalidRequestError(f"url is {url!r:.60}; use host:port, or a list of them")
    endpoints = tuple(dict.fromkeys(_endpoint(part.strip()) for part in parts if part.strip()))
    if not endpoints:
        raise InvalidRequestError(f"url {url!r} has no endpoint; use host:port")
    return endpoints


def _endpoint(text: str) -> str:
    """``host:port``; the port may be left out, an IPv6 host stands in brackets."""
    if "/" in text:
        raise InvalidRequestError(f"url {text!r} has a scheme or a path; use plain host:port")
    if text.startswith("["):
        host, bracket, rest = text.partition("]")
        host, port = host + bracket, rest.removeprefix(":")
    else:
        host, _, port = text.partition(":")
    port = port or str(DEFAULT_PORT)
    if not (host and port.isascii() and port.isdigit() and 0 < int(port) < 65536):
        raise InvalidRequestError(f"url {text!r} is not host:port")
    return f"{host}:{port}"


def _timeout_s(argument: float | timedelta | None, setting: str | None) -> float:
    source = "timeout" if argument is not None or not setting else "STATEHOUSE_TIMEOUT"
    given = argument if argument is not None else setting or DEFAULT_TIMEOUT_S
    try:
        timeout_s = given.total_seconds() if isinstance(given, timedelta) else float(given)
    except (TypeError, ValueError, OverflowError):
        timeout_s = math.nan
    if not (math.isfinite(timeout_s) and timeout_s > 0):
        raise InvalidRequestError(f"{source} is {given!r}; use a positive number of seconds")
    return min(timeout_s, WAIT_S_MAX)
