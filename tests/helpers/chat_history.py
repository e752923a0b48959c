"""Reads a whole chat history as one line of text."""

import json

from statehouse import conversations


def all_pages(client, agent_id, **options):
    """Return the pages, oldest first."""
    pages = [conversations.chat_history(client, agent_id, **options)]
    while pages[0].earlier:
        before = pages[0].earlier
        pages.insert(0, conversations.chat_history(client, agent_id, before=before, **options))
    return pages


def shown(pages):
    """Return the texts: `(abandoned)`, a call's arguments, and each gap as `<reason>`."""
    texts = []
    for page in pages:
        for message in page.messages:
            texts += [f"<{gap.reason}>" for gap in page.gaps if gap.before == message.id]
            text = json.dumps(message.tool_call.arguments) if message.tool_call else message.text
            texts.append(f"({text})" if message.is_abandoned else text)
        texts += [f"<{gap.reason}>" for gap in page.gaps if gap.before is None]
    return " ".join(texts)


def history_of(client, agent_id, **options):
    """Return `shown` for the whole history, and check that it is the same in smaller pages."""
    whole = shown(all_pages(client, agent_id, limit=1000, **options))
    pages = all_pages(client, agent_id, limit=3, **options)
    assert max(len(page.messages) for page in pages) <= 3
    assert shown(pages) == whole, f"{shown(pages)!r} in small pages, {whole!r} in one"
    return whole
