"""Says whose a certificate is by the names in it, also where a company has names of its own."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

OWN: Final = "statehouse://node/{node},statehouse://user/{user}"
"""The names that `statehousectl secure` gives."""

_PLACE: Final = re.compile(r"\{(node|user)\}")
_KINDS: Final = {"dns": "DNS", "cn": "CN"}
_NAME: Final = r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}"
_LABEL: Final = r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}"
"""Of a host only one part is the name: n1.db.corp is not the host of a node n1.db."""


class _Pattern(NamedTuple):
    """Text around the name of a node or a user."""

    kind: str
    """Where it stands in a certificate: URI, DNS or CN, the common name."""
    before: str
    owner: str
    """node or user."""
    after: str

    def name_in(self, text: str) -> str:
        """The name, or nothing."""
        name = _LABEL if self.kind == "DNS" else _NAME
        found = re.fullmatch(f"{re.escape(self.before)}({name}){re.escape(self.after)}", text)
        return "" if found is None else found[1]

    def may_be(self, other: _Pattern) -> bool:
        """Whether one text could be a name by both."""
        starts = sorted((self.before, other.before), key=len)
        ends = sorted((self.after, other.after), key=len)
        rest = starts[1][len(starts[0]) :] + ends[1][: len(ends[1]) - len(ends[0])]
        return (
            self.kind == other.kind
            and starts[1].startswith(starts[0])
            and ends[1].endswith(ends[0])
            and re.fullmatch(r"[A-Za-z0-9._-]*", rest) is not None
        )


class Names:
    """How the certificates of nodes and users are told."""

    def __init__(self, patterns: str = "") -> None:
        """patterns: such as "dns:{node}.db.corp,spiffe://corp/people/{user}"; empty: `OWN`.

        Raises ValueError.
        """
        self._patterns = [_parsed(text.strip()) for text in (patterns or OWN).split(",")]
        nodes = [one for one in self._patterns if one.owner == "node"]
        if not nodes:
            raise ValueError("no pattern has {node}, so no node could prove who it is; add one")
        for user in self._patterns:
            if user.owner == "user" and any(user.may_be(node) for node in nodes):
                raise ValueError("a user's certificate could be taken for a node's; set them apart")

    def owner_of(self, names: Iterable[tuple[str, str]]) -> str:
        """Whose certificate has these names, as "node/n1" or "user/ada"; "" if not exactly one's.

        names: each with its kind: URI, DNS or CN.
        """
        owners = {
            f"{pattern.owner}/{name}"
            for kind, text in names
            for pattern in self._patterns
            if pattern.kind == kind and (name := pattern.name_in(text))
        }
        return owners.pop() if len(owners) == 1 else ""


def names_in(facts: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """The names in what `ssl` tells of a certificate."""
    yield from facts.get("subjectAltName", ())
    for part in facts.get("subject", ()):
        for key, value in part:
            if key == "commonName":
                yield "CN", value


def _parsed(text: str) -> _Pattern:
    prefix, colon, rest = text.partition(":")
    kind = _KINDS.get(prefix, "URI")
    parts = _PLACE.split(text if kind == "URI" else rest)
    if not colon or len(parts) != 3 or (kind == "URI" and "://" not in parts[0]):
        raise ValueError(
            f"{text!r} is no pattern; write a URI, dns:HOST or cn:NAME, with one {{node}} or "
            "{user} in it"
        )
    return _Pattern(kind, *parts)
