"""Reads the tokens of the model calls that a thread has recorded."""

from dataclasses import replace

from statehouse.conversations._decoding.abridging import abridged_message
from statehouse.conversations._decoding.decoders import RecordedCalls
from statehouse.conversations._decoding.source import Source
from statehouse.conversations.model import Conversation, Message, Step
from statehouse.integrations.langgraph._decoder.requests import (
    RecordedCall,
    StepRecord,
    StepRecords,
    steps_by_end,
)
from statehouse.integrations.langgraph._format.layout import REQUESTS


async def add_recorded_calls(source: Source, page: Conversation, known: RecordedCalls) -> None:
    """Add the calls of a page's steps that are not known yet. A step's record never changes."""
    steps = [
        step
        for step in steps_by_end(page.all_steps)
        if step.id not in known and step.status != "pending"
    ]
    if not steps or not await source.keys(REQUESTS, limit=1):
        return
    commits = [step.commit_ts for step in steps]
    source = replace(source, commit_ts=max(commits))
    events = {event.commit_ts: event for event in await source.events(REQUESTS, min(commits))}
    records = StepRecords(source, events)
    for step in steps:
        record = await records.of(step) if step.commit_ts in events else StepRecord()
        known[step.id] = replies_in(record, step)


def replies_in(record: StepRecord, step: Step) -> tuple[Message, ...]:
    """Return a reply for each call in a step's record. Its usage is None if that is unknown."""
    if record.problem:
        # A failed step has a record for its traceback, and any other only if it made a call.
        return () if step.status == "failed" else (Message("assistant"),)
    # A call that was refused, as by a rate limit, has used nothing.
    return tuple(_reply_to(call) for call in record.calls if not call.error or call.replies())


def _reply_to(call: RecordedCall) -> Message:
    # LangChain repeats the usage of the whole call in each of its choices.
    for reply in call.replies():
        if reply.message.usage:
            return replace(abridged_message(reply.message), model=reply.message.model or call.model)
    return Message("assistant")
