"""Finds the answer that `explain` is about, unless later turns cannot be read."""

from statehouse.conversations._formats.content import is_unreadable
from statehouse.conversations.model import Conversation, Message, Placeholder


def page_answer(page: Conversation) -> Message | None:
    """Return a page's last answer. None if unreadable messages follow, which may have one."""
    message = _last_of(page, ["assistant"])
    return None if message is None or is_unreadable(message) else message


def unreadable_end(page: Conversation) -> Placeholder | None:
    """Return why a page's last turn cannot be read, as after a change of serializer or key."""
    if message := _last_of(page, ["assistant", "user"]):
        values = [message.text] if is_unreadable(message) else []
    else:
        # An unreadable list that is not named `messages` is not even recognized as such.
        values = [value for step in page.steps[-1:] for value in step.updates.values()]
    return next((value for value in values if isinstance(value, Placeholder)), None)


def _last_of(page: Conversation, roles: list[str]) -> Message | None:
    """Return the last message that has one of these roles, or may have."""
    for message in reversed(page.messages):
        if message.role in roles or is_unreadable(message):
            return message
    return None
