"""The tokens and the cost of a conversation's run."""

from statehouse.conversations import ConversationRun
from statehouse.conversations._threads.prices import cost_of_messages


def tokens_of(run: ConversationRun) -> int:
    """Return the input and output tokens of all its model calls."""
    return sum(usage.input_tokens + usage.output_tokens for usage in run.usage.values())


def cost_of(run: ConversationRun) -> float | None:
    """Return the cost in US dollars, or None unless the price of each of its models is known."""
    return cost_of_messages(run.responses, run.started_at)
