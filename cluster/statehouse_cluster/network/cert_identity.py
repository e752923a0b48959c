"""Maps the names in a certificate to a node or a user, using configurable patterns."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

DEFAULT_PATTERNS: Final = "statehouse://node/{node},statehouse://user/{user}"
"""The names in certificates issued by `statehousectl cert`."""

_PLACEHOLDER: Final = re.compile(r"\{(node|user)\}")
_FIELD_BY_PREFIX: Final = {"dns": "DNS", "cn": "CN"}
_NAME_PATTERN: Final = r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}"
_DNS_LABEL_PATTERN: Final = r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}"
"""A name in a DNS pattern is a single label, so n1.db.corp cannot identify a node "n1.db"."""


class _Pattern(NamedTuple):
    """The prefix and suffix around the name of a node or user."""

    kind: str
    """The certificate field to match: URI, DNS or CN (common name)."""
    before: str
    owner: str
    """Either "node" or "user"."""
    after: str

    def name_in(self, text: str) -> str:
        """Return the name that `text` contains, or "" if it does not match."""
        name = _DNS_LABEL_PATTERN if self.kind == "DNS" else _NAME_PATTERN
        match = re.fullmatch(f"{re.escape(self.before)}({name}){re.escape(self.after)}", text)
        return "" if match is None else match[1]

    def overlaps(self, other: _Pattern) -> bool:
        """Return whether some text could match both patterns."""
        prefixes = sorted((self.before, other.before), key=len)
        suffixes = sorted((self.after, other.after), key=len)
        rest = prefixes[1][len(prefixes[0]) :] + suffixes[1][: len(suffixes[1]) - len(suffixes[0])]
        return (
            self.kind == other.kind
            and prefixes[1].startswith(prefixes[0])
            and suffixes[1].endswith(suffixes[0])
            and re.fullmatch(r"[A-Za-z0-9._-]*", rest) is not None
        )


class IdentityPatterns:
    """The patterns that identify nodes and users in certificates."""

    def __init__(self, patterns: str = "") -> None:
        """Parse comma-separated patterns, such as "dns:{node}.db.corp,spiffe://corp/user/{user}".

        An empty string selects `DEFAULT_PATTERNS`.

        Raises:
            ValueError: A pattern is invalid, none is for nodes, or node and user patterns overlap.
        """
        self._patterns = [
            _parse_pattern(text.strip()) for text in (patterns or DEFAULT_PATTERNS).split(",")
        ]
        nodes = [pattern for pattern in self._patterns if pattern.owner == "node"]
        if not nodes:
            raise ValueError("no pattern contains {node}, so no node could authenticate; add one")
        for user in self._patterns:
            if user.owner == "user" and any(user.overlaps(node) for node in nodes):
                raise ValueError("a {user} pattern overlaps a {node} pattern; make them distinct")

    def owner_of(self, names: Iterable[tuple[str, str]]) -> str:
        """Return the owner, such as "node/n1" or "user/ada", or "" unless exactly one matches.

        Args:
            names: The certificate's (kind, value) pairs, where kind is URI, DNS or CN.
        """
        owners = {
            f"{pattern.owner}/{name}"
            for kind, text in names
            for pattern in self._patterns
            if pattern.kind == kind and (name := pattern.name_in(text))
        }
        return owners.pop() if len(owners) == 1 else ""


def names_in(certificate: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the (kind, value) names of a certificate decoded by `ssl.SSLSocket.getpeercert`."""
    yield from certificate.get("subjectAltName", ())
    for part in certificate.get("subject", ()):
        for key, value in part:
            if key == "commonName":
                yield "CN", value


def _parse_pattern(text: str) -> _Pattern:
    prefix, colon, rest = text.partition(":")
    kind = _FIELD_BY_PREFIX.get(prefix, "URI")
    parts = _PLACEHOLDER.split(text if kind == "URI" else rest)
    if not colon or len(parts) != 3 or (kind == "URI" and "://" not in parts[0]):
        raise ValueError(
            f"{text!r} is not a valid pattern; use a URI, dns:HOST or cn:NAME that contains one "
            "{node} or {user}"
        )
    return _Pattern(kind, *parts)
