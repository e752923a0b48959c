"""Loads recorded runs from the cluster, and saves them to files for tests."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from datetime import datetime
from importlib import import_module
from pathlib import Path
from secrets import token_hex
from typing import Any, Final, Self
from urllib.parse import quote

from statehouse import Get, InvalidRequestError, NotFoundError, Scan, Statehouse
from statehouse._shared.extras import requires_extra
from statehouse._values.formatting import Printable
from statehouse.integrations._base.clients import ClientOrUrl
from statehouse.recorder.calls import FORMAT, MODEL, Call
from statehouse.recorder.connection import connect
from statehouse.recorder.prices import Prices, billing_of, check, cost_of, totals_with
from statehouse.recorder.requests import DeltaEncoder, restore
from statehouse.recorder.writer import Rows, RunWriter

CALL_BATCH_SIZE: Final = 500
RUN_KEY_BYTES_MAX: Final = 900
"""Leaves space for the longest suffix within the key limit of 1,024 bytes."""


def new_run_id(started_at: datetime) -> str:
    """Generate a unique run id. Reusing an id would resume the other run."""
    return f"{started_at:%Y-%m-%d %H:%M:%S} {token_hex(6)}"


def key_of_run(run_id: str) -> str:
    """Return the key of a run, which is also the prefix of its calls' keys."""
    run_key = f"runs/{quote(run_id, safe=' :@+,=')}"
    if not run_id or len(run_key) > RUN_KEY_BYTES_MAX:
        raise InvalidRequestError(f"{run_id!r:.50} is not a valid run id: it is empty or too long")
    return run_key


def row_names(number: int) -> tuple[str, str, str]:
    """Return the key suffixes of a call's summary, request and response."""
    return f"/calls/{number:06}", f"/requests/{number:06}", f"/responses/{number:06}"


def rows_of(call: Call) -> Rows:
    """Return the rows that store a call."""
    call_row, request_row, response_row = row_names(call.number)
    rows: Rows = {call_row: call.info}
    if call.request:
        rows[request_row] = call.request
    if call.response is not None:
        rows[response_row] = call.response
    return rows


@dataclass(frozen=True, slots=True)
class Run(Printable):
    """A recorded run. Printing it lists its calls.

    Attributes:
        agent_id: The agent that stores the run.
        run_id: The run's id.
        info: Its state, timestamps and totals; see docs/recorder.md.
        calls: All its calls in order, including those of earlier attempts.
    """

    agent_id: str
    run_id: str
    info: dict[str, Any]
    calls: tuple[Call, ...]
    commit_ts: int = 0
    """The last commit that changed its totals; 0 for a run from a file."""

    @classmethod
    def load(cls, agent_id: str, run_id: str, client: ClientOrUrl = None) -> Self:
        """Read a run from the cluster.

        Args:
            agent_id: The agent that stores the run.
            run_id: The run's id.
            client: A client or a URL. Defaults to `Statehouse()`.

        Returns:
            The run.

        Raises:
            NotFoundError: The run does not exist, or parts of it were erased or trimmed.
        """
        run = cls.find(agent_id, run_id, client)
        if run is None:
            raise NotFoundError(f"agent {agent_id!r} has no recorded run {run_id!r}")
        return run

    @classmethod
    def find(cls, agent_id: str, run_id: str, client: ClientOrUrl = None) -> Self | None:
        """Read a run from the cluster, if it exists.

        Args:
            agent_id: The agent that stores the run.
            run_id: The run's id.
            client: A client or a URL. Defaults to `Statehouse()`.

        Returns:
            The run, or None.

        Raises:
            NotFoundError: Parts of the run were erased or trimmed.
        """
        if not isinstance(client, Statehouse):
            with connect(client) as own_client:
                return cls.find(agent_id, run_id, own_client)
        run_key = key_of_run(run_id)
        record, scanned = client.read(
            Get(agent_id, run_key), Scan(agent_id, f"{run_key}/"), verified=True
        )
        rows = {row.key.removeprefix(run_key): row.value for row in scanned if not row.erased}
        if not record.exists:
            if any(key.startswith("/calls/") for key in rows):
                raise NotFoundError(
                    f"key {run_key!r} of agent {agent_id!r} was deleted or erased, but not the "
                    f"run's calls: erase the prefix {run_key + '/'!r} too, or use another run id"
                )
            return None
        _check_format(record.value, f"run {run_id!r}")
        return cls(agent_id, run_id, record.value, _calls(rows), record.commit_ts)

    @classmethod
    def read(cls, path: Path | str) -> Self:
        """Read a run from a file.

        Args:
            path: A file that `save` wrote.

        Returns:
            The run.

        Raises:
            InvalidRequestError: A newer release wrote the file.
        """
        stored = json.loads(Path(path).read_text("utf-8"))
        rows = stored["rows"]
        _check_format(rows[""], str(path))
        return cls(stored["agent_id"], stored["run_id"], rows.pop(""), _calls(rows))

    def save(self, path: Path | str) -> None:
        """Write the run to a JSON file, so that it can be replayed without a cluster.

        Args:
            path: The file, which is overwritten.
        """
        delta_encoder = DeltaEncoder()
        rows: Rows = {"": self.info}
        for call in self.calls:
            delta = delta_encoder.encode(call.number, call.request)
            rows |= rows_of(replace(call, request=delta))
        stored = {"agent_id": self.agent_id, "run_id": self.run_id, "rows": rows}
        Path(path).write_text(json.dumps(stored, indent=1, ensure_ascii=False) + "\n", "utf-8")

    def executed_calls(self) -> list[Call]:
        """List the calls of the latest attempt.

        Returns:
            The calls in order, without those that only earlier attempts made.
        """
        excluded_calls = set(self.info.get("left_out", ()))
        return [call for call in self.calls if call.number not in excluded_calls]

    def cost(self, prices: Prices | None = None) -> float | None:
        """Compute the cost of the run's model calls.

        Args:
            prices: A price list as for `record`. Defaults to the costs that were recorded.

        Returns:
            The total in the currency of the prices, or None if a price is missing.

        Raises:
            InvalidRequestError: The price list has an unknown token type.
        """
        calls = self.calls if prices is None else _repriced(self.calls, check(prices))
        costs = [call.info.get("cost") for call in calls if "tokens" in call.info]
        return None if None in costs else round(sum(cost for cost in costs if cost), 9)

    def reprice(self, prices: Prices | None = None, client: ClientOrUrl = None) -> Run:
        """Recompute and store the run's tokens and costs.

        Args:
            prices: A price list as for `record`. Defaults to the list prices of the `prices` extra.
            client: A client or a URL. Defaults to `Statehouse()`.

        Returns:
            The updated run.

        Raises:
            ConflictError: The run has changed since it was loaded.
            ModuleNotFoundError: There is no price list, and the extra is not installed.
        """
        if prices is None:
            with requires_extra("prices"):
                import_module("genai_prices")
        if not isinstance(client, Statehouse):
            with connect(client) as own_client:
                return self.reprice(prices, own_client)
        calls = _repriced(self.calls, check(prices))
        zero_totals: dict[str, Any] = {"calls": {}, "tokens": {}, "cost": None, "unpriced_calls": 0}
        info = self.info | zero_totals | {"list_prices": prices is None}
        for call in calls:
            info = totals_with(info, call.info) if call.response is not None else info
        run_key = key_of_run(self.run_id)
        writer = RunWriter(client, self.agent_id, self.run_id, run_key, since=self.commit_ts)
        changed = [new for new, old in zip(calls, self.calls, strict=True) if new != old]
        for start in range(0, len(changed) or 1, CALL_BATCH_SIZE):
            rows = {
                row_names(call.number)[0]: call.info for call in changed[start:][:CALL_BATCH_SIZE]
            }
            writer.commit(rows | {"": info}, "prices corrected")
        return self.load(self.agent_id, self.run_id, client)

    def _display_lines(self) -> list[str]:
        info = self.info
        summary = [f"run {self.run_id} of agent {self.agent_id}: {info['state']}"]
        if "error" in info:
            summary.append(info["error"])
        return [", ".join(summary), *map(str, self.calls)]


def _repriced(calls: tuple[Call, ...], prices: Prices | None) -> tuple[Call, ...]:
    return tuple(replace(call, info=call.info | _billing(call, prices)) for call in calls)


def _billing(call: Call, prices: Prices | None) -> dict[str, Any]:
    if call.kind != MODEL:
        return {}
    billing = billing_of(prices, call.info, call.response or {})
    if billing or prices is None or "tokens" not in call.info:
        return billing
    # The response was erased.
    return {"cost": cost_of(prices, call.info["name"], call.info["tokens"])}


def _check_format(info: dict[str, Any], source: str) -> None:
    if info["format"] < FORMAT:
        raise InvalidRequestError(
            f"{source}: this run has an unreleased development format. The commit that wrote it "
            "still reads it"
        )
    if info["format"] > FORMAT:
        raise InvalidRequestError(f"{source}: a newer release wrote this run; upgrade to read it")


def _calls(rows: Rows) -> tuple[Call, ...]:
    """Assemble a run's calls, in order, from its rows."""
    calls = []
    requests: dict[int, dict[str, Any]] = {}
    for key in sorted(rows):
        if not key.startswith("/calls/"):
            continue
        number = int(key.rpartition("/")[2])
        call_row, request_row, response_row = row_names(number)
        try:
            if request_row in rows:
                requests[number] = restore(rows[request_row], requests)
        except KeyError as error:
            raise NotFoundError(
                f"{key[1:]}: an earlier request was erased or trimmed: {error}"
            ) from None
        calls.append(Call(number, rows[call_row], requests.get(number, {}), rows.get(response_row)))
    return tuple(calls)
