"""Reads recorded runs from the cluster, and keeps them in files for tests."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from pathlib import Path
from secrets import token_hex
from typing import TYPE_CHECKING, Any, Final, Self
from urllib.parse import quote

from statehouse import Get, InvalidRequestError, NotFoundError, Scan, Statehouse
from statehouse.recorder.calls import FORMAT, Call
from statehouse.recorder.prices import Prices, check, cost_of, totals_with
from statehouse.recorder.requests import Conversations, restore
from statehouse.recorder.writer import Journal, Rows

if TYPE_CHECKING:
    from datetime import datetime

CALLS_AT_ONCE: Final = 500
STEM_MAX: Final = 900
"""A key has 1,024 bytes, and those of a call's parts are the longest."""


def new_run_id(began_at: datetime) -> str:
    """A name that no other run has: a run with the name of another one would go on with that."""
    return f"{began_at:%Y-%m-%d %H:%M:%S} {token_hex(6)}"


def stem_of(run_id: str) -> str:
    """The key of a run; those of its calls go on behind it."""
    stem = f"runs/{quote(run_id, safe=' :@+,=')}"
    if not run_id or len(stem) > STEM_MAX:
        raise InvalidRequestError(f"{run_id!r:.50} is no id of a run: it is empty or too long")
    return stem


def row_names(number: int) -> tuple[str, str, str]:
    """What the keys of a call, its request and its response have behind that of the run."""
    return f"/calls/{number:06}", f"/requests/{number:06}", f"/responses/{number:06}"


def rows_of(call: Call) -> Rows:
    """What is stored of a call."""
    about, request, response = row_names(call.number)
    rows: Rows = {about: call.about}
    if call.request:
        rows[request] = call.request
    if call.response is not None:
        rows[response] = call.response
    return rows


@dataclass(frozen=True, slots=True)
class Run:
    """A recorded run. Its text lists the calls; docs/recorder.md says what `about` holds."""

    agent_id: str
    run_id: str
    about: dict[str, Any]
    calls: tuple[Call, ...]
    commit_ts: int = 0
    """Of the last commit that changed its totals; 0 for a run from a file."""

    @classmethod
    def load(cls, agent_id: str, run_id: str, client: Statehouse | None = None) -> Self:
        """Reads a run from the cluster; without a client, from that of `Statehouse()`.

        Raises NotFoundError.
        """
        if client is None:
            with Statehouse() as own:
                return cls.load(agent_id, run_id, own)
        run = cls.find(agent_id, run_id, client)
        if run is None:
            raise NotFoundError(f"agent {agent_id!r} has no recorded run {run_id!r}")
        return run

    @classmethod
    def find(cls, agent_id: str, run_id: str, client: Statehouse) -> Self | None:
        """Reads a run from the cluster, or gives None. Raises NotFoundError if parts are gone."""
        stem = stem_of(run_id)
        head, rest = client.read(Get(agent_id, stem), Scan(agent_id, f"{stem}/"), verified=True)
        rows = {row.key.removeprefix(stem): row.value for row in rest if not row.erased}
        if not head.exists:
            if any(key.startswith("/calls/") for key in rows):
                raise NotFoundError(
                    f"key {stem!r} of agent {agent_id!r} was deleted or erased, but not the calls "
                    f"of that run: erase the prefix {stem + '/'!r} too, or use another run id"
                )
            return None
        _check_format(head.value, f"run {run_id!r}")
        return cls(agent_id, run_id, head.value, _calls(rows), head.commit_ts)

    @classmethod
    def read(cls, path: Path | str) -> Self:
        """Reads a run from a file that `save` wrote."""
        stored = json.loads(Path(path).read_text("utf-8"))
        rows = stored["rows"]
        _check_format(rows[""], str(path))
        return cls(stored["agent_id"], stored["run_id"], rows.pop(""), _calls(rows))

    def save(self, path: Path | str) -> None:
        """Writes the run to a file, to be replayed without a cluster."""
        conversations = Conversations()
        rows: Rows = {"": self.about}
        for call in self.calls:
            shortened = conversations.shorten(call.number, call.request)
            rows |= rows_of(replace(call, request=shortened))
        stored = {"agent_id": self.agent_id, "run_id": self.run_id, "rows": rows}
        Path(path).write_text(json.dumps(stored, indent=1, ensure_ascii=False) + "\n", "utf-8")

    def made(self) -> list[Call]:
        """The calls as the program made them when it last began, without those of earlier tries."""
        left_out = set(self.about.get("left_out", ()))
        return [call for call in self.calls if call.number not in left_out]

    def cost(self, prices: Prices | None = None) -> float | None:
        """What the models cost by these prices, or by those known then; None if one has none."""
        models = [call for call in self.calls if "tokens" in call.about]
        costs = [
            call.about.get("cost")
            if prices is None
            else cost_of(check(prices), call.about["name"], call.about["tokens"])
            for call in models
        ]
        return None if None in costs else round(sum(cost for cost in costs if cost), 9)

    def correct(self, prices: Prices, client: Statehouse) -> Run:
        """Records what the run costs by a corrected price list; returns it so.

        Raises ConflictError if the run went on since it was read.
        """
        calls: list[Call] = []
        nothing: dict[str, Any] = {"calls": {}, "tokens": {}, "cost": None, "unpriced_calls": 0}
        about = self.about | nothing
        for call in self.calls:
            if tokens := call.about.get("tokens"):
                cost = cost_of(check(prices), call.about["name"], tokens)
                call = replace(call, about=call.about | {"cost": cost})
            about = totals_with(about, call.about) if call.response is not None else about
            calls.append(call)
        stem = stem_of(self.run_id)
        journal = Journal(client, self.agent_id, self.run_id, stem, since=self.commit_ts)
        changed = [new for new, old in zip(calls, self.calls, strict=True) if new != old]
        for start in range(0, len(changed), CALLS_AT_ONCE):
            rows = {
                row_names(call.number)[0]: call.about for call in changed[start:][:CALLS_AT_ONCE]
            }
            journal.commit(rows | {"": about}, "prices corrected")
        return self.load(self.agent_id, self.run_id, client)

    def __str__(self) -> str:
        about = self.about
        facts = [f"run {self.run_id} of agent {self.agent_id}: {about['state']}"]
        if "error" in about:
            facts.append(about["error"])
        return "\n".join([", ".join(facts), *map(str, self.calls)])


def _check_format(about: dict[str, Any], source: str) -> None:
    if about["format"] > FORMAT:
        raise InvalidRequestError(f"{source}: a later release wrote this run; use that one")


def _calls(rows: Rows) -> tuple[Call, ...]:
    """The calls of a run, in order, from the rows behind its key."""
    calls = []
    requests: dict[int, dict[str, Any]] = {}
    for key in sorted(rows):
        if not key.startswith("/calls/"):
            continue
        number = int(key.rpartition("/")[2])
        about, request, response = row_names(number)
        try:
            if request in rows:
                requests[number] = restore(_whole(rows, request), requests)
            answer = _whole(rows, response) if response in rows else None
        except KeyError as error:
            raise NotFoundError(f"{key[1:]}: a part of it is no longer kept: {error}") from None
        calls.append(Call(number, rows[about], requests.get(number, {}), answer))
    return tuple(calls)


def _whole(rows: Rows, key: str) -> dict[str, Any]:
    """The value of a row, put together if it was cut."""
    value: dict[str, Any] = rows[key]
    if "parts" not in value:
        return value
    _, folder, number = key.split("/")
    names = [f"/parts/{number}/{folder}/{part:04}" for part in range(value["parts"])]
    joined: dict[str, Any] = json.loads(b"".join(rows[name] for name in names))
    return joined
