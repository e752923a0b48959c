"""A LangGraph support bot that replays the answers, notes and FAQ entries of a real model.

`facts/real_model.json` has each generation under a digest of its prompt, so a replay fails unless
the bot reads what it read then. The customers' messages, the first FAQ and the labels in `facts`
were not written by that model.
"""

import hashlib
import json
import re
import zlib
from pathlib import Path
from typing import Any, Final

from langchain_core.messages import AIMessage
from langchain_core.runnables import RunnableConfig
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from scripts.bench.errors import BenchmarkError
from statehouse import Statehouse

CORPUS: Final = json.loads((Path(__file__).parent / "facts" / "real_model.json").read_text())
_DAYS: Final = 3
_REWRITTEN_TOPICS: Final = ("returns", "cleaning", "shipping")
_DIMENSIONS: Final = 509
_SCORE_MIN: Final = 0.1


def _generate(instructions: str, *chat: tuple[str, str]) -> str:
    prompt = [{"role": role, "content": text} for role, text in [("system", instructions), *chat]]
    digest = hashlib.sha256(json.dumps(prompt).encode()).hexdigest()[:16]
    if digest not in CORPUS["generations"]:
        raise BenchmarkError(f"the model was never given this prompt: {prompt}")
    return str(CORPUS["generations"][digest])


def _embed(texts: list[str]) -> list[list[float]]:
    """Return bags of hashed words, as in the recording."""
    vectors = []
    for text in texts:
        vector = [0.001] * _DIMENSIONS
        for word in re.findall(r"[a-z]{4,}|jug", text.lower()):
            vector[zlib.crc32(word.encode()) % _DIMENSIONS] += 1
        vectors.append(vector)
    return vectors


class RecordedBot:
    """Answers from an FAQ, notes each chat, and rewrites the FAQ from those notes every night."""

    def __init__(self, client: Statehouse) -> None:
        index: Any = {"embed": _embed, "dims": _DIMENSIONS, "fields": ["tags"]}
        self._store = StatehouseStore(client, index=index)
        saver = StatehouseSaver(client)
        steps = [("answer", self._answer), ("remember", self._remember)]
        chat = StateGraph(MessagesState).add_sequence(steps).add_edge(START, "answer")
        nightly = StateGraph(MessagesState).add_node("faq", self._rewrite).add_edge(START, "faq")
        self._chat = chat.compile(checkpointer=saver, store=self._store)
        self._nightly = nightly.compile(checkpointer=saver, store=self._store)

    def play(self) -> list[tuple[str, str]]:
        """Replay all days, and return the user and the text of each answer."""
        for topic, entry in CORPUS["faq"].items():
            self._store.put(("faq",), topic, entry)
        answers = []
        for day in range(1, _DAYS + 1):
            for turn in CORPUS["turns"]:
                if turn["day"] == day:
                    settings = dict(turn)
                    question = {"messages": [settings.pop("message")]}
                    state = self._chat.invoke(question, {"configurable": settings})
                    answers.append((turn["user_id"], state["messages"][-1].text))
            if day < _DAYS:
                self._play_night(day)
        return answers

    def memories(self) -> dict[str, str]:
        """Return the text of each memory by its name."""
        items = self._store.search((), limit=1000)
        return {"/".join([*item.namespace, item.key]): item.value["text"] for item in items}

    def _play_night(self, day: int) -> None:
        for topic in _REWRITTEN_TOPICS:
            settings = {"thread_id": f"night{day}-{topic}", "topic": topic, "day": day}
            self._nightly.invoke({"messages": ["Update the FAQ."]}, {"configurable": settings})

    def _answer(self, state: MessagesState, config: RunnableConfig) -> dict[str, Any]:
        turn, messages = config["configurable"], state["messages"]
        found = self._store.search(("faq",), query=f"{turn['topic']} {messages[-1].text}", limit=2)
        items = [item for item in found if item.key == turn["topic"] or item.score > _SCORE_MIN]
        notes = self._store.search(("notes", turn["user_id"]))
        items += sorted(notes, key=lambda note: note.key)[-1:]
        facts = "\n".join(item.value["text"] for item in items)
        chat = [("user" if item.type == "human" else "assistant", item.text) for item in messages]
        answer = _generate(f"{CORPUS['instructions']['answer']}\n{facts}", *chat)
        return {"messages": [AIMessage(answer)]}

    def _remember(self, state: MessagesState, config: RunnableConfig) -> None:
        turn = config["configurable"]
        if not turn["has_note"]:  # The recording ended before it.
            return
        question, answer = (message.text for message in state["messages"][-2:])
        chat = f"Customer: {question}\nAgent: {answer}"
        text = _generate(CORPUS["instructions"]["note"], ("user", chat))
        note = {"text": text, "topic": turn["topic"], "day": turn["day"]}
        self._store.put(("notes", turn["user_id"]), f"day{turn['day']}", note, index=False)

    def _rewrite(self, state: MessagesState, config: RunnableConfig) -> None:
        topic, day = config["configurable"]["topic"], config["configurable"]["day"]
        old = self._store.get(("faq",), topic).value
        notes = self._store.search(("notes",), filter={"topic": topic, "day": day})
        notes.sort(key=lambda note: note.namespace)
        lines = "\n".join(f"- {note.value['text']}" for note in notes)
        request = f"Old entry: {old['text']}\nNotes:\n{lines}\nNew entry:"
        text = _generate(CORPUS["instructions"]["faq"], ("user", request))
        self._store.put(("faq",), topic, {**old, "text": text})
