"""Pydantic AI's messages in a `Chat`."""

import json

from pydantic_ai import Agent
from pydantic_ai.messages import ModelMessagesTypeAdapter
from pydantic_ai.models.test import TestModel as ScriptedModel
from statehouse.integrations.chat import Chat

from statehouse import conversations


def cover() -> str:
    return "hail"


def test_a_chat_gives_each_message_its_role(statehouse):
    model = ScriptedModel(custom_output_text="We will pay 9000.")
    result = Agent(model, system_prompt="Be fair.", tools=[cover]).run_sync("Is hail covered?")
    chat = Chat("claim-7", statehouse)
    chat.append(*json.loads(result.all_messages_json()))
    assert list(map(str, conversations.read(statehouse, chat.agent_id).messages)) == [
        "system: Be fair.",
        "user: Is hail covered?",
        "assistant: calls cover({})",
        "tool cover: hail",
        "assistant: We will pay 9000.",
    ]
    assert ModelMessagesTypeAdapter.validate_python(chat.messages()) == result.all_messages()
