"""Finds the answer that `explain` is about, unless later turns cannot be read."""

from statehouse.conversations._formats.content import is_unreadable
from statehouse.conversations.model import Conversation, Message, Placeholder


def page_answer(page: Conversation) -> Message | None:
    """Return a page's last answer. None if unreadable messages follow, which may have one."""
    message = _last_possible_answer(page)
    return None if message is None or is_unreadable(message) else message


def unreadable_end(page: Conversation) -> Placeholder | None:
    """Return what may hide a page's last answer, as after a change of serializer or key."""
    if message := _last_possible_answer(page):
        values = [message.text] if is_unreadable(message) else []
    else:
        # An unreadable list that is not named `messages` is not even recognized as such.
        values = [value for step in page.steps[-1:] for value in step.updates.values()]
    return next((value for value in values if isinstance(value, Placeholder)), None)


def _last_possible_answer(page: Conversation) -> Message | None:
    for message in reversed(page.messages):
        if message.role == "assistant" or is_unreadable(message):
            return message
    return None
