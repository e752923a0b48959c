"""The run writer splits large batches, fences old recorders and survives unknown outcomes."""

from __future__ import annotations

from contextvars import Context

import pytest
from statehouse.recorder import Run, now, record, tool, writer
from statehouse.recorder.runs import new_run_id

from statehouse import InvalidRequestError, OutcomeUnknownError, Transaction, UnavailableError


def test_thousands_of_clock_reads_are_recorded(statehouse):
    """Clock reads are buffered and committed with the next call."""
    with record("scout", "trip", client=statehouse):
        times = [now().isoformat() for _ in range(2100)]
    run = Run.load("scout", "trip", statehouse)
    assert [call.info["value"] for call in run.calls] == times
    assert run.info["state"] == "done"


def test_decorating_a_generator_is_rejected():
    with pytest.raises(InvalidRequestError, match="generator"):

        @record("scout")
        def respond():
            yield now()


def test_resuming_takes_over_from_a_live_recorder(statehouse, monkeypatch, tmp_path):
    monkeypatch.setattr(writer.tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(writer, "WAIT_TIMEOUT_S", 60)
    lookups, other_context, find = [], Context(), Run.find

    @tool
    def lookup(city):
        lookups.append(city)

    def find_during_a_concurrent_call(*names):
        result = find(*names)
        if lookups == ["Rome"]:
            other_context.run(lookup, "Paris")
        return result

    first_session = record("scout", "trip", client=statehouse)
    other_context.run(first_session.__enter__)
    other_context.run(lookup, "Rome")
    monkeypatch.setattr(Run, "find", find_during_a_concurrent_call)
    with record("scout", "trip", client=statehouse):
        for city in ("Rome", "Paris", "Oslo"):
            lookup(city)
    other_context.run(first_session.__exit__, None, None, None)
    assert lookups == ["Rome", "Paris", "Oslo"]
    assert len(Run.load("scout", "trip", statehouse).calls) == 3


def test_recording_continues_after_a_permanently_unknown_outcome(statehouse, monkeypatch):
    """This happens after the machine has been suspended for hours."""
    expired_transactions, commit = [], Transaction.commit
    lookup = tool(lambda city: city)

    def commit_with_unknown_outcome(tx):
        if not expired_transactions:
            commit(tx)
            expired_transactions.append(tx)
        if tx in expired_transactions:
            raise OutcomeUnknownError("forgotten", UnavailableError("expired"), is_final=True)
        return commit(tx)

    with record("scout", "trip", client=statehouse):
        monkeypatch.setattr(Transaction, "commit", commit_with_unknown_outcome)
        monkeypatch.setattr(writer, "END_TIMEOUT_S", 5)
        for city in ("Rome", "Oslo"):
            lookup(city)
    run = Run.load("scout", "trip", statehouse)
    assert ([call.response for call in run.calls], run.info["state"]) == (
        [{"result": "Rome"}, {"result": "Oslo"}],
        "done",
    )


def test_generated_run_ids_are_unique():
    started_at = now()
    assert len({new_run_id(started_at) for _ in range(5000)}) == 5000
