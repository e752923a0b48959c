"""Recorded framework conversations, and what they must decode to.

tests/frameworks/conversation_data.py writes the conversations and the recording.
"""

import base64
import json
import lzma
from pathlib import Path

RECORDING = Path(__file__).resolve().parents[1] / "data" / "conversations.jsonl.xz"


def save_recording(client):
    """Store the commits of the client's namespace, one per line."""
    with lzma.open(RECORDING, "wt", encoding="utf-8") as file:
        for event in client.replay():
            operations = [operation.to_dict(scope=True) for operation in event.operations]
            print(json.dumps([event.metadata.to_dict(), operations]), file=file)


def load_recording(client, *agents):
    """Repeat the recorded commits that wrote to these agents, or all of them."""
    with lzma.open(RECORDING, "rt", encoding="utf-8") as file:
        commits = [json.loads(line) for line in file]
    for metadata, operations in commits:
        if agents and not any(operation["agent_id"] in agents for operation in operations):
            continue
        with client.begin_transaction(**metadata) as tx:
            for operation in operations:
                address = operation["agent_id"], operation["key"]
                if operation["deleted"]:
                    tx.delete(*address)
                elif "value_base64" in operation:
                    tx.write(*address, base64.b64decode(operation["value_base64"]))
                else:
                    tx.write(*address, operation["value"])


def outline(conversation):
    """Return a line for each run, and for each line of its steps and their subgraphs."""
    lines = []
    for run in conversation.runs:
        tokens = [
            f"{model} {usage.input_tokens}+{usage.output_tokens}"
            for model, usage in run.usage.items()
        ]
        lines.append(" ".join(["run", run.status, *tokens]))
        for step in run.steps:
            lines += [f"{step.name}> {line}" for line in step.lines(70) or [step.status]]
            lines += [f"    {line}" for inner in step.subgraphs for line in outline(inner)]
    return lines
