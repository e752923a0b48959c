"""Compares outlines with the full decoder."""

from statehouse.console.transcript import flatten
from statehouse.conversations._threads.outlining import read_outline

from statehouse import conversations


def check_outline(client, agent_id, path="", memo=None):
    """Check that a conversation's outline agrees with the full decoder, and return it."""

    def rows(steps):
        return [
            (
                step.id,
                step.name,
                step.status,
                step.path,
                step.started_at,
                step.ended_at,
                step.starts_run,
                step.has_input,
                step.ends_run,
            )
            for step in flatten(steps)
        ]

    def usages(messages):
        # The full decoder counts a resumed subgraph's messages again when its caller returns them.
        by_id = {message.id or id(message): message.usage for message in messages}
        return sorted(map(repr, by_id.values()))

    full = conversations.read(client, agent_id, path=path)
    light = read_outline(client, agent_id, full.commit_ts, path=path, memo=memo)
    assert rows(light.page.steps) == rows(full.steps)
    responses = [message for item in light.steps for message in item.responses]
    expected = usages(message for run in full.runs for message in run.responses)
    assert sorted(repr(message.usage) for message in responses) == expected
    if not light.page.abandoned:
        unique = {item.id or id(item): item.usage for run in full.runs for item in run.responses}
        total = sum(unique.values(), conversations.TokenUsage())
        assert light.totals.tokens == total.input_tokens + total.output_tokens
    return light
