"""Helpers for the tests of decoded conversations."""

from statehouse import conversations
from tests.helpers.conversations import outline


def decoded(client, thread, **options):
    return [message.text for message in conversations.read(client, thread, **options).messages]


def lines(client):
    return [line for line in outline(conversations.read(client, "t")) if ">" in line]
