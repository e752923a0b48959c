from datetime import UTC, datetime, timedelta

from statehouse.conversations import Conversation, ResumePoint, Step
from statehouse.conversations._threads.durations import working_time


def at(seconds):
    return datetime(2026, 1, 1, tzinfo=UTC) + timedelta(seconds=seconds)


def step(start, end, **fields):
    resume = ResumePoint(end, checkpoint_id=str(end))
    return Step(str(end), end, started_at=at(start), ended_at=at(end), resume=resume, **fields)


def test_a_kill_between_a_result_and_its_checkpoint():
    steps = (step(1, 3), step(5, 5, starts_run=True), step(305, 309))
    subagent = Conversation("langgraph", "t", "helper", 309, steps=steps)
    caller = step(310, 310, starts_run=True, subgraphs=(subagent,))
    assert working_time([caller], stopped_at=at(0)) == timedelta(seconds=10)
