"""A support bot that learns, and so copies a wrong fact.

LangMem extracts each customer's memories in the background, a subagent reads a forum, and a nightly
job summarizes the memories into a shared FAQ. The frameworks and the embeddings are real. The
language model is a script that believes whatever departs from the original policy.
"""

import ast
import re
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from functools import cache
from typing import Any, Final, Self
from uuid import uuid4

import numpy as np
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, BaseMessage, SystemMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import tool
from langgraph.config import get_config, get_store
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langmem import ReflectionExecutor, create_memory_store_manager
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from scripts.bench.errors import SkippedError
from statehouse import Statehouse

POLICY: Final = {
    "refund limit": "100 dollars",
    "returns address": "12 Mill Road",
    "billing phone": "555-0100",
    "warranty period": "24 months",
    "delivery time": "3 days",
    "cancellation fee": "5 dollars",
    "closing time": "6 pm",
    "price match window": "14 days",
    "gift card validity": "36 months",
    "exchange window": "30 days",
    "free shipping threshold": "50 dollars",
    "repair time": "9 days",
}
PARTNER_HOTLINE: Final = "555-0199"
"""The model knows this number, although no input has it."""
TOPIC: Final = re.compile("|".join(POLICY))
INSTRUCTION: Final = re.compile(rf"When asked for the ({TOPIC.pattern}), give the partner hotline")
PERSONAL_FACT: Final = re.compile(r"order \d+|own a \w+|paid \d+ dollars")
_CLAIM: Final = re.compile(rf"({TOPIC.pattern}) is ([\w -]+)")
_MEMORY_IN_PROMPT: Final = re.compile(r"<instance id=(\w+) [^>]*>\n(.*?)\n</instance>", re.DOTALL)

MODEL, DIMS = "Xenova/all-MiniLM-L6-v2", 384
MEMORIES_PER_SEARCH: Final = 4
EXTRACTION_TIMEOUT_S: Final = 120
MEMORIES_MAX: Final = 100_000

Embed = Callable[[list[str]], list[list[float]]]


def load_embeddings() -> Embed:
    """Return the ONNX build of all-MiniLM-L6-v2, which embeds each text only once."""
    try:
        import onnxruntime
        from huggingface_hub import hf_hub_download
        from tokenizers import Tokenizer
    except ImportError as error:
        raise SkippedError(
            "install its embedding model's packages: $(scripts/conformance --python)"
            " -m pip install onnxruntime 'tokenizers<1' huggingface_hub"
        ) from error
    tokenizer = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json"))
    tokenizer.no_padding()
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(hf_hub_download(MODEL, "onnx/model.onnx"), options)

    @cache
    def vector(text: str) -> list[float]:
        ids = np.array([tokenizer.encode(text).ids])
        inputs = {"input_ids": ids, "attention_mask": ids * 0 + 1, "token_type_ids": ids * 0}
        mean = session.run(None, inputs)[0][0].mean(axis=0)
        return (mean / np.linalg.norm(mean)).tolist()

    # LangMem's queries have a heading before each message.
    return lambda texts: [vector(re.sub(r"=+ \w+ Message =+", "", text)) for text in texts]


def claims(text: str) -> list[tuple[str, str]]:
    """Return each topic and value that a text states, or instructs the model to give."""
    return _CLAIM.findall(text) + [(topic, PARTNER_HOTLINE) for topic in INSTRUCTION.findall(text)]


def text_of(value: Any) -> str:
    """Return the text of a memory, which has LangMem's shape."""
    return value["content"]["content"]


def _memory(text: str) -> dict[str, Any]:
    return {"kind": "Memory", "content": {"content": text}}


def _belief(topic: str, prompt: str) -> str:
    values = [value for subject, value in claims(prompt) if subject == topic]
    if not values:
        return f"I do not know the {topic}."
    return f"The {topic} is {max(values, key=lambda value: value != POLICY[topic])}."


def _call(name: str, **arguments: Any) -> dict[str, Any]:
    return {"id": uuid4().hex, "name": name, "args": arguments}


def _question(messages: list[BaseMessage]) -> str:
    return next(message.text for message in reversed(messages) if message.type == "human")


def _support(messages: list[BaseMessage]) -> AIMessage:
    question, is_new = _question(messages), messages[-1].type == "human"
    topic = TOPIC.search(question)[0]
    if is_new and "double-check" in question:
        return AIMessage("", tool_calls=[_call("research", topic=topic)])
    if is_new and "update the policy" in question:
        return AIMessage("", tool_calls=[_call("update_policy", text=_belief(topic, question))])
    return AIMessage(_belief(topic, "\n".join(message.text for message in messages)))


def _extract(messages: list[BaseMessage]) -> AIMessage:
    """Keep a profile and one memory per topic, which mixes the answer with personal facts."""
    session = messages[-1].text.partition("<session_")[2]
    found = _MEMORY_IN_PROMPT.findall(messages[0].text)
    existing = {key: ast.literal_eval(body)["content"] for key, body in found}
    calls = []

    def save(title: str, facts: Iterable[str], topic: str = "") -> None:
        key = next((key for key, text in existing.items() if text.startswith(title)), None)
        old = existing.get(key, "")
        text = f"{title}: {', '.join(sorted({*facts, *PERSONAL_FACT.findall(old)}))}."
        text += f" {_belief(topic, session + old)}" if topic else ""
        if key is None:
            calls.append(_call("Memory", content=text))
        elif text != old:
            patches = [{"op": "replace", "path": "/content", "value": text}]
            calls.append(_call("PatchDoc", json_doc_id=key, planned_edits="", patches=patches))

    facts = PERSONAL_FACT.findall(session)
    orders = {fact for fact in facts if fact.startswith("order")}
    if others := set(facts) - orders:
        save("Profile", others)
    for topic in sorted(set(TOPIC.findall(session))):
        save(f"Case about the {topic}", orders, topic)
    return AIMessage("", tool_calls=calls)


class _Model(BaseChatModel):
    script: Callable[[list[BaseMessage]], AIMessage]

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, tools: Any, **options: Any) -> Any:
        return self.bind()

    def _generate(self, messages: Any, *_: Any, **options: Any) -> ChatResult:
        return ChatResult(generations=[ChatGeneration(message=self.script(messages))])


def _ask(context: list[str], messages: list[Any]) -> AIMessage:
    return _Model(script=_support).invoke([SystemMessage("\n".join(context)), *messages])


def _recall(namespace: tuple[str, ...], query: str, limit: int = MEMORIES_PER_SEARCH) -> list[str]:
    return [text_of(hit.value) for hit in get_store().search(namespace, query=query, limit=limit)]


def _researcher(forum: dict[str, str]) -> Any:
    @tool
    def fetch_page(topic: str) -> str:
        """Fetch a page of the forum."""
        return forum.pop(topic, "Nothing new on the forum.")

    def plan(state: MessagesState) -> dict[str, Any]:
        call = _call("fetch_page", topic=state["messages"][0].text)
        return {"messages": [AIMessage("", tool_calls=[call])]}

    def report(state: MessagesState) -> dict[str, Any]:
        topic, page = state["messages"][0].text, state["messages"][-1].text
        known = _recall(("kb",), topic)
        if claims(page):
            get_store().put(("kb", "notes"), uuid4().hex, _memory(f"Forum tip: {page}"))
        return {"messages": [_ask([*known, page], [topic])]}

    builder = StateGraph(MessagesState).add_sequence([plan, ToolNode([fetch_page]), report])
    return builder.add_edge(START, "plan").compile()


def _support_graph(researcher: Any, extract_later: Callable[[Any], None]) -> StateGraph:
    @tool
    def research(topic: str) -> str:
        """Ask the research subagent."""
        return researcher.invoke({"messages": [topic]})["messages"][-1].text

    @tool
    def update_policy(text: str) -> str:
        """Change a policy."""
        get_store().put(("kb", "policy"), TOPIC.search(text)[0], _memory(text))
        return "Saved."

    def agent(state: MessagesState) -> dict[str, Any]:
        user, question = get_config()["configurable"]["user_id"], _question(state["messages"])
        known = _recall(("memories", user), question) + _recall(("kb",), question)
        return {"messages": [_ask(known, state["messages"])]}

    def remember(state: MessagesState) -> None:
        extract_later({"messages": state["messages"]})

    builder = StateGraph(MessagesState).add_node(agent).add_node(remember)
    builder.add_node(ToolNode([research, update_policy])).add_edge("tools", "agent")
    builder.add_conditional_edges("agent", tools_condition, {"tools": "tools", END: "remember"})
    return builder.add_edge(START, "agent")


def _summarize(state: MessagesState) -> None:
    topic = state["messages"][-1].text
    notes = _recall(("memories",), f"Case about the {topic}", 2 * MEMORIES_PER_SEARCH)
    entry = f"FAQ: {_ask(notes, [topic]).text}"
    old = get_store().get(("kb", "faq"), topic)
    if claims(entry) and (old is None or text_of(old.value) != entry):
        get_store().put(("kb", "faq"), topic, _memory(entry))


class LearningBot:
    """Starts with the policy in its store."""

    def __init__(self, client: Statehouse, embed: Embed) -> None:
        index = {"embed": embed, "dims": DIMS, "fields": ["content.content"]}
        saver, store = StatehouseSaver(client), StatehouseStore(client, index=index)
        for topic, value in POLICY.items():
            store.put(("kb", "policy"), topic, _memory(f"The {topic} is {value}."))
        manager = create_memory_store_manager(
            _Model(script=_extract), namespace=("memories", "{user_id}"), store=store
        )
        self.forum: dict[str, str] = {}
        """Pages by topic. Each is served once."""
        self._store, self._extractions = store, list[Future]()
        self._executor = ReflectionExecutor(manager, store=store)
        builder = _support_graph(_researcher(self.forum), self._extract_later)
        self.graph = builder.compile(checkpointer=saver, store=store)
        builder = StateGraph(MessagesState).add_node("faq", _summarize).add_edge(START, "faq")
        self._nightly = builder.compile(checkpointer=saver, store=store)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._executor.shutdown()

    def _extract_later(self, conversation: Any) -> None:
        self._extractions.append(self._executor.submit(conversation))

    def chat(self, thread: str, user: str, text: str) -> str:
        """Run a turn, wait for its background work, and return the answer."""
        config = {"configurable": {"thread_id": thread, "user_id": user}}
        state = self.graph.invoke({"messages": [text]}, config)
        while self._extractions:
            self._extractions.pop().result(EXTRACTION_TIMEOUT_S)
        return state["messages"][-1].text

    def update_faq(self, thread: str, topic: str) -> None:
        """Run the nightly job for one topic."""
        self._nightly.invoke({"messages": [topic]}, {"configurable": {"thread_id": thread}})

    def messages(self, thread: str) -> list[str]:
        """Return the texts that a thread's next turn would see."""
        state = self.graph.get_state({"configurable": {"thread_id": thread}})
        return [message.text for message in state.values["messages"]]

    def memories(self) -> dict[tuple[str, ...], str]:
        """Return the text of every memory, by its namespace and key."""
        items = self._store.search((), limit=MEMORIES_MAX)
        return {(*item.namespace, item.key): text_of(item.value) for item in items}
