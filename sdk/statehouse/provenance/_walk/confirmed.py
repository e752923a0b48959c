"""Keeps a confirmed text in a trace, even if a later verdict removes the path that led to it.

For example, a person confirms an answer, and then rejects the memory through which the trace had
found it. That customer was still told. Within one trace, it is enough to remember where its walks
have been. For a later one, a yes is stored with the commits that had the sentence.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from statehouse.errors import InvalidRequestError
from statehouse.models.events import Read
from statehouse.provenance._history.turns import ThreadTurn
from statehouse.provenance._history.versions import address_of, event_at, versions_written_by
from statehouse.provenance._verdicts.matching import Matcher
from statehouse.provenance._walk.paths import PlacedText
from statehouse.provenance._walk.spread import turns_behind
from statehouse.provenance._walk.trace_cache import TraceCache

_COMMITS_PER_SENTENCE_MAX: Final = 1000
"""Keeps a record small. The oldest are stored, because the way forward starts from them."""


class ConfirmedTexts:
    """Remembers where the walks of one trace have been."""

    def __init__(self) -> None:
        self._values: dict[ThreadTurn | Read, object] = {}
        self._commits: set[tuple[str, int]] = set()

    def remember(self, texts: Iterable[PlacedText]) -> None:
        """Note the texts of a walk, any of which a person may confirm."""
        for text in texts:
            place = text.place
            self._commits.add((place.namespace, place.commit_ts))
            if place.kind == "memory":
                version = Read(
                    place.namespace, place.agent_id, place.key, place.version, place.commit_ts
                )
                self._values[version] = text.value
            elif text.turn is not None and text.turn not in self._values:
                self._values[text.turn] = [item.content for item in text.turn.messages]

    def places(self, matcher: Matcher) -> list[ThreadTurn | Read]:
        """Return the turns and versions that have a confirmed text."""
        values = list(self._values.items())
        return [place for place, value in values if "person" in matcher.deciders_of(value)]

    def commits_of(
        self, matcher: Matcher, verdicts: Mapping[str, bool]
    ) -> dict[str, list[tuple[str, int]]]:
        """Return the value of `Verdicts.commits` for the yeses among some verdicts."""
        if not any(verdicts.values()):
            return {}
        commits: dict[str, set[tuple[str, int]]] = {}
        for place, value in list(self._values.items()):
            if isinstance(place, ThreadTurn):
                namespace = place.thread.namespace
                texts = [(item.commit_ts, item.content) for item in place.messages]
            else:
                namespace, texts = place.namespace, [(place.commit_ts, value)]
            for commit_ts, text in texts:
                for sentence in matcher.stating(text):
                    # A message with the traced words needs no stored commit: the next trace
                    # searches for it. Storing thousands would make it ignore its `search_limit`.
                    is_searched_for = isinstance(place, ThreadTurn) and sentence.span.occurrences
                    if verdicts.get(sentence.span.id) and not is_searched_for:
                        commits.setdefault(sentence.span.id, set()).add((namespace, commit_ts))
        return {name: sorted(found)[:_COMMITS_PER_SENTENCE_MAX] for name, found in commits.items()}

    async def load_stored(self, cache: TraceCache) -> bool:
        """Read the commits of stored yeses that no walk came across. Return whether any was."""
        verdicts = cache.matcher.verdicts
        missing = set()
        for sentence_id, commits in verdicts.commits.items():
            if verdicts.by_person.get(sentence_id):
                missing.update(set(commits) - self._commits)
        for namespace, commit_ts in sorted(missing):
            if commit_ts <= cache.end_ts:
                await self._load_commit(cache, namespace, commit_ts)
            self._commits.add((namespace, commit_ts))
        return bool(missing)

    async def _load_commit(self, cache: TraceCache, namespace: str, commit_ts: int) -> None:
        history = cache.history
        try:
            event = await event_at(history.client(namespace), commit_ts)
        except InvalidRequestError:
            return  # Any client can write the record, and this is no namespace's name.
        if event is None:
            # If the caller may not read it, the search of the store has already noted that.
            if await history.trimmed(namespace) is not None:
                history.gaps.add("retention")
            return
        for version in await history.read_values(versions_written_by(event)):
            place = Read(*address_of(version), version=version.version, commit_ts=commit_ts)
            self._values[place] = version.value
        for turn in await turns_behind(cache, [event]):
            self._values[turn] = [item.content for item in turn.messages]
            for loss in cache.threads.history_of(turn).losses:
                history.gaps.add_loss(loss, turn.thread.agent_id)
