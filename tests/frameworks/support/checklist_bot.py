"""A support bot that obeys the whole of docs/production.md. It also runs on LangGraph's own savers.

    with deployed(secure_cluster) as site:
        site.bot.say("u1", "t1", "I live in Oslo")
        site.ctl("forget", "user_id=u1", ...)

Only the models are scripted. Each turn names its user, claims its thread, is streamed, and catches
`ThreadDeletedError`. Its prompt has the policies and the customer's memories. A message that

- starts with "I " is noted by LangMem, in the background;
- has "policy" is answered with the policies, and "about me" with the customer's memories;
- has "email" gets the policies through the answer tool, `send_email`;
- has "refund" waits for `Bot.approve`;
- has "order" is passed to a subagent, which has the thread `<thread>-orders`;
- has "discount" gets a draft with `STAFF_CODE`, which the output guardrail replaces;
- has "delete my data" runs `forget` in a tool.
"""

import re
from collections import defaultdict
from contextlib import contextmanager, nullcontext, redirect_stdout, suppress
from dataclasses import dataclass
from io import StringIO
from uuid import uuid4

from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, after_agent, dynamic_prompt
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.config import get_config, get_store
from langgraph.store.postgres import PostgresStore
from langgraph.types import Command
from langmem import ReflectionExecutor, create_memory_store_manager
from statehouse.cli.main import run
from statehouse.errors import ThreadDeletedError
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.models import Grant

from statehouse import Statehouse
from tests.helpers.waiting import TIMEOUT_S

ANSWER_TOOLS = ["send_email"]
POLICIES = ("policies",)
POLICY = "Returns are free for 30 days."
STAFF_CODE = "STAFF-50"
REFUSAL = "I cannot share that."
CLOSED = "This conversation is closed."
INDEX = {"dims": 2, "embed": lambda texts: [[1.0, float("Oslo" in text)] for text in texts]}


# -- The models


class _Model(BaseChatModel):
    script: object
    """A function from the prompt's messages to the response."""

    @property
    def _llm_type(self):
        return "scripted"

    def bind_tools(self, _tools, **_):
        return self

    def _generate(self, messages, *_, **__):
        return ChatResult(generations=[ChatGeneration(message=self.script(messages))])


def _call(name, **arguments):
    return AIMessage("", tool_calls=[{"name": name, "args": arguments, "id": uuid4().hex}])


def _support_script(messages):
    last = messages[-1]
    if last.type == "tool":
        return AIMessage(f"Done. {last.text}")
    policies, memories = messages[0].text.split("\n")
    responses = {
        "delete my data": _call("delete_my_data"),
        "email": _call("send_email", body=policies),
        "refund": _call("refund", amount=20),
        "order": _call("ask_orders", question=last.text),
        "discount": AIMessage(f"Use the code {STAFF_CODE}."),
        "policy": AIMessage(policies),
        "about me": AIMessage(f"You told me: {memories}"),
    }
    for words, response in responses.items():
        if words in last.text:
            return response
    return AIMessage("Noted.")


def _orders_script(messages):
    question_count = sum(message.type == "human" for message in messages)
    return AIMessage(f"Parcel {question_count} is on its way.")


def _extraction_script(messages):
    statement = re.search(r"Human Message =+\s+(I .*)", messages[-1].text)
    return _call("Memory", content=statement[1])


# -- The application


def _configured(name):
    return get_config()["configurable"][name]


def memories_of(store, user):
    """Return the sorted texts that LangMem has noted about a customer."""
    items = store.search(("memories", user), limit=100)
    return sorted(item.value["content"]["content"] for item in items)


@dynamic_prompt
def _recall(_request):
    policies = sorted(item.value["text"] for item in get_store().search(POLICIES))
    memories = memories_of(get_store(), _configured("user_id"))
    return " ".join(policies) + "\n" + "; ".join(memories)


@after_agent(name="guardrail")
def _guardrail(state, _runtime):
    draft = state["messages"][-1]
    return {"messages": [AIMessage(REFUSAL, id=draft.id)]} if STAFF_CODE in draft.text else None


class Bot:
    """One worker. Use it in a `with` block; several threads may call it at once.

    Attributes:
        graph: The compiled graph, with the saver that has no claim.
        windows: By thread, the (role, text) pairs that the customer's chat window has shown.
        emails: By thread, the bodies that `send_email` has sent.
        on_model_call: Called with "support", "orders" or "memory" and the user, before that model
            responds. A test replaces it to act in the middle of a turn or of a memory job.
        forget: What the "delete my data" tool calls with the user.
    """

    def __init__(self, saver, store):
        self.saver, self.store = saver, store
        self.forget = None
        self.windows, self.emails = defaultdict(list), defaultdict(list)
        self.on_model_call = lambda _model, _user: None
        self._jobs = defaultdict(list)
        manager = create_memory_store_manager(
            self._model("memory", _extraction_script),
            namespace=("memories", "{user_id}"),
            store=store,
        )
        self._reflection = ReflectionExecutor(manager, store=store)
        self._orders = create_agent(self._model("orders", _orders_script), checkpointer=saver)
        self.graph = create_agent(
            self._model("support", _support_script),
            self._tools(),
            middleware=[
                _recall,
                HumanInTheLoopMiddleware({"refund": True}),
                after_agent(self._reflect, name="reflect"),
                _guardrail,
            ],
            checkpointer=saver,
            store=store,
        )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._reflection.shutdown()

    def say(self, user, thread, text, *, wait=True):
        """Take a turn, and return the answer: None if it waits for an approval, or `CLOSED`.

        With `wait=False`, this returns without waiting for the turn's memory job.
        """
        self.windows[thread].append(("user", text))
        answer = self._run(user, thread, {"messages": [text]})
        if wait:
            self.wait_for_memories(user)
        return answer

    def approve(self, user, thread):
        """Approve the waiting refund, and return the answer."""
        return self._run(user, thread, Command(resume={"decisions": [{"type": "approve"}]}))

    def clear_chat(self, thread):
        self.saver.delete_thread(thread)
        self.saver.delete_thread(f"{thread}-orders")
        self.windows.pop(thread, None)

    def wait_for_memories(self, user):
        for job in self._jobs.pop(user, ()):
            with suppress(ThreadDeletedError):
                job.result(TIMEOUT_S)

    def state(self, thread):
        """Return a thread's messages and next nodes, without the ids that differ between runs."""
        graph = self._orders if thread.endswith("-orders") else self.graph
        snapshot = graph.get_state({"configurable": {"thread_id": thread}})
        messages = []
        for message in snapshot.values.get("messages", ()):
            calls = [(call["name"], call["args"]) for call in getattr(message, "tool_calls", ())]
            messages.append((message.type, message.text, calls))
        return messages, snapshot.next

    def _run(self, user, thread, graph_input):
        config = {"configurable": {"thread_id": thread, "user_id": user}}
        has_claims = isinstance(self.saver, StatehouseSaver)
        try:
            with self.saver.claim(thread) if has_claims else nullcontext(self.saver) as owner:
                graph = self.graph.copy({"checkpointer": owner})
                events = list(graph.stream(graph_input, config, stream_mode=["messages", "values"]))
        except ThreadDeletedError:
            return CLOSED
        # The window shows an answer only once the guardrail has seen it.
        state = [event for mode, event in events if mode == "values"][-1]
        if "__interrupt__" in state:
            return None
        answer = state["messages"][-1].text
        self.windows[thread].append(("assistant", answer))
        return answer

    def _model(self, name, script):
        def respond(messages):
            self.on_model_call(name, _configured("user_id"))
            return script(messages)

        return _Model(script=respond)

    def _reflect(self, state, _runtime):
        message = [message for message in state["messages"] if message.type == "human"][-1]
        if message.text.startswith("I "):
            job = self._reflection.submit({"messages": [message]})
            self._jobs[_configured("user_id")].append(job)

    def _tools(self):
        def send_email(body: str):
            """Send the customer an email."""
            self.emails[_configured("thread_id")].append(body)
            return "The email is sent."

        def refund(amount: int):
            """Refund an amount in euros."""
            return f"{amount} euros are refunded."

        def ask_orders(question: str):
            """Ask the agent that knows the orders."""
            thread = _configured("thread_id") + "-orders"
            config = {"configurable": {"thread_id": thread, "user_id": _configured("user_id")}}
            return self._orders.invoke({"messages": [question]}, config)["messages"][-1].text

        def delete_my_data():
            """Permanently delete all of this customer's conversations and memories."""
            self.forget(_configured("user_id"))
            return "The deletion failed."  # The model sees this only if the thread still exists.

        return [send_email, refund, ask_orders, delete_my_data]


# -- Where it runs


def add_policy(store):
    store.put(POLICIES, "returns", {"text": POLICY})


@contextmanager
def on_postgres(url):
    """Yield the bot on a PostgreSQL database that has pgvector."""
    with (
        PostgresSaver.from_conn_string(url) as saver,
        PostgresStore.from_conn_string(url, index=INDEX) as store,
    ):
        saver.setup()
        store.setup()
        with Bot(saver, store) as bot:
            yield bot


@dataclass
class Site:
    """The bot in a namespace of its own, with a client and a command line of the admin."""

    bot: Bot
    admin: Statehouse
    options: list[str]
    """The options that point `statehousectl` at that namespace, as the admin."""

    def ctl(self, *arguments):
        """Run `statehousectl`, require success, and return its output. Call it one at a time."""
        with redirect_stdout(StringIO()) as printed:
            code = run([*self.options, *arguments])
        assert code == 0, printed.getvalue()
        return printed.getvalue()

    def forget(self, user, *options):
        """Forget a customer who has memories, as in step 7."""
        selection = f"user_id={user}", "--memories", f"memories/{user}"
        return self.ctl("forget", *selection, "--yes", "--reason", "request", *options)


@contextmanager
def deployed(secure_cluster):
    """Yield a `Site` with TLS, the roles of step 3, the retention rule of step 6, and a policy."""
    namespace = f"shop-{uuid4().hex[:12]}"
    user = f"bot-{namespace}"
    secure_cluster.create_user(user, Grant.on(f"{namespace}/*", "erase"), roles=["writer"])
    url = ",".join(node.client_address for node in secure_cluster.nodes)
    credentials = str(secure_cluster.directory / "certs/admin.toml")
    options = ["--url", url, "--namespace", namespace, "--credentials", credentials]
    with (
        secure_cluster.client(namespace=namespace) as admin,
        secure_cluster.client(user, namespace=namespace) as client,
        StatehouseSaver(client, answer_tools=ANSWER_TOOLS) as saver,
        StatehouseStore(client, index=INDEX) as store,
        Bot(saver, store) as bot,
    ):
        site = Site(bot, admin, options)
        bot.forget = site.forget
        site.ctl("expire", "--idle", "90d", "--keep-history", "30d", "--yes")
        add_policy(store)
        yield site
