"""Keeps the texts that a person has confirmed in a trace, whatever happens to the path to them.

For example, a person confirms an answer, and then rejects the memory through which the trace had
found it. That customer was still told.
"""

from collections.abc import Iterable

from statehouse.models.events import Read
from statehouse.provenance.matching import Matcher
from statehouse.provenance.paths import PlacedText
from statehouse.provenance.turns import ThreadTurn


class ConfirmedTexts:
    """Remembers where the walks of one trace have been."""

    def __init__(self) -> None:
        self._values: dict[ThreadTurn | Read, object] = {}

    def remember(self, texts: Iterable[PlacedText]) -> None:
        """Note the texts of a walk, any of which a person may confirm."""
        for text in texts:
            place = text.place
            if place.kind == "memory":
                version = Read(
                    place.namespace, place.agent_id, place.key, place.version, place.commit_ts
                )
                self._values[version] = text.value
            elif text.turn is not None and text.turn not in self._values:
                self._values[text.turn] = [item.content for item in text.turn.messages]

    def places(self, matcher: Matcher) -> list[ThreadTurn | Read]:
        """Return the turns and versions that have a confirmed text."""
        values = self._values.items()
        return [place for place, value in values if "person" in matcher.deciders_of(value)]
