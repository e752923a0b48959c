"""Only the part that took most of a slow batch's time is blamed for it."""

from types import SimpleNamespace

import pytest
from statehouse_server.core import codec
from statehouse_server.core.apply.engine import Step
from statehouse_server.core.keys import agent_key
from statehouse_server.core.model import Kind, Operation, Submission, Transaction
from statehouse_server.storage import apply_timer


def commit_by(user):
    operation = Operation("ns", f"agent-of-{user}", "key", Kind.JSON.value, b"1")
    transaction = codec.encode_transaction(Transaction(b"c" * 16, 1, "t", (operation,)))
    return codec.encode_submission(Submission(0, 0, transaction, user))


@pytest.fixture
def warnings_for(monkeypatch):
    """Return what is logged for a batch, given the seconds that each of its parts takes."""

    def run(parts, cpu_share=1.0):
        now_s, warnings = 0.0, []
        clock = SimpleNamespace(monotonic=lambda: now_s, thread_time=lambda: now_s * cpu_share)
        log = SimpleNamespace(
            warning=lambda text, **fields: warnings.append({"text": text} | fields)
        )
        monkeypatch.setattr(apply_timer, "time", clock)
        monkeypatch.setattr(apply_timer, "_log", log)
        timer = apply_timer.ApplyTimer()
        for part, seconds in parts.items():
            timer.begin(part)
            now_s += seconds
        timer.finish([agent_key("ns", "trimmed")])
        return warnings

    return run


def test_a_quick_batch_is_not_logged(warnings_for):
    assert warnings_for({commit_by("ada"): 0.9}) == []


def test_bystanders_in_the_batch_are_not_named(warnings_for):
    (warning,) = warnings_for({commit_by("ada"): 0.1, commit_by("bob"): 2, commit_by("cy"): 0.1})
    assert (warning["agent"], warning["user"]) == ("agent-of-bob", "bob")


def test_nobody_is_named_if_many_commits_add_up(warnings_for):
    (warning,) = warnings_for({commit_by(user): 0.4 for user in ("ada", "bob", "cy")})
    assert (warning["operation"], "user" in warning) == ("many", False)


def test_an_empty_submission_is_not_called_an_expiry(warnings_for):
    (warning,) = warnings_for({codec.encode_submission(Submission(0, 0, b"")): 2})
    assert warning["operation"] == "bookkeeping"


def test_a_step_of_retention_names_its_agent(warnings_for):
    (warning,) = warnings_for({Step.RETENTION: 2, Step.WRITE: 0.1})
    assert (warning["operation"], warning["agent"]) == ("retention", "trimmed")


@pytest.mark.parametrize(("cpu_share", "is_blamed"), [(0.1, True), (0.9, False)])
def test_the_disk_is_blamed_only_for_a_write_that_waited(warnings_for, cpu_share, is_blamed):
    (warning,) = warnings_for({Step.WRITE: 2}, cpu_share)
    assert ("disk" in warning["text"]) == is_blamed
