"""A deep agent that writes one file after another, for the upgrade tests and the frozen data.

    python upgrade_run.py URL CUSTOMER

It continues the customer's thread in a single run, until its standard input is closed. It prints
its version, a line of JSON for each model call, and one with the state that the run returned.
Nothing is retried, so any error ends it.
"""

import json
import select
import sys
from collections.abc import Callable

from deepagents import create_deep_agent
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from statehouse.integrations.langgraph import StatehouseSaver

from statehouse import Statehouse, __version__

PAUSE_S = 0.2
TASK = {"messages": ["Take notes"]}
CALLS_PER_SNAPSHOT = 50
"""deepagents stores a snapshot of its messages and of its files at least this often."""


def notes(count):
    """Return the first files that the agent writes, by their paths."""
    return {f"/notes/{number}.md": f"Finding {number}. " * 10 for number in range(count)}


class Model(BaseChatModel):
    """Writes the next note, unless `is_done` accepts the number of those that are written."""

    is_done: Callable[[int], bool]

    @property
    def _llm_type(self):
        return "script"

    def bind_tools(self, tools, **options):
        return self

    def _generate(self, messages, *arguments, **options):
        written = sum(message.type == "tool" for message in messages)
        if self.is_done(written):
            reply = AIMessage(f"I have written {written} notes.")
        else:
            path, content = notes(written + 1).popitem()
            file = {"file_path": path, "content": content}
            call = {"id": f"call-{written}", "name": "write_file", "args": file}
            reply = AIMessage("", tool_calls=[call])
        return ChatResult(generations=[ChatGeneration(message=reply)])


def build(client, is_done=lambda written: True):
    return create_deep_agent(Model(is_done=is_done), checkpointer=StatehouseSaver(client))


def config_of(customer):
    return {"configurable": {"thread_id": f"run-{customer}", "user_id": customer}}


def contents(state):
    """Return the messages and the files of a state, in a form that JSON can hold."""
    return {
        "messages": [[message.type, message.text] for message in state["messages"]],
        "files": {path: file["content"] for path, file in state["files"].items()},
    }


def main(url, customer):
    def report(**fields):
        print(json.dumps({"customer": customer, **fields}), flush=True)

    def is_input_closed(written):
        report(written=written)
        return bool(select.select([sys.stdin], [], [], PAUSE_S)[0])

    print(__version__, flush=True)
    with Statehouse(url, timeout=60) as client:
        state = build(client, is_input_closed).invoke(TASK, config_of(customer))
    report(state=contents(state))


if __name__ == "__main__":
    main(*sys.argv[1:])
