"""A provider whose log is the truth about each request, and small bots that call it."""

import json
from itertools import count

from langchain_anthropic import ChatAnthropic
from langchain_core.messages import AIMessage, SystemMessage
from langchain_openai import ChatOpenAI
from statehouse.cli import main
from statehouse.integrations.langgraph import read_requests
from statehouse.integrations.langgraph._decoder.requests import nested_steps

from statehouse import conversations
from tests.frameworks import provider
from tests.frameworks.langgraph_support import Model, graph_of

RULES = "\n".join(f"Rule {number}: be kind, and keep your answers short." for number in range(20))
RECORDS = "langgraph/request/"
API_KEY = "sk-SECRETKEY"


class LoggingProvider(provider.Provider):
    """Calls the tool NAME if the last message is "use NAME", and rejects the model "broken"."""

    def __init__(self):
        super().__init__()
        self.RequestHandlerClass = _Handler
        self.numbers = count()

    def serve_forever(self, poll_interval=0.01):
        super().serve_forever(poll_interval)

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def openai(self, model="gpt-4.1", **options):
        return ChatOpenAI(model=model, base_url=self.url, api_key=API_KEY, max_retries=0, **options)

    def anthropic(self, model="claude-sonnet-4-5", **options):
        options = {"max_tokens": 2048, "max_retries": 0} | options
        return ChatAnthropic(model=model, base_url=self.url, api_key=API_KEY, **options)

    def take_log(self):
        """Return what was asked since the last call, without how it was to be delivered."""
        log, self.requests = self.requests, []
        asked = []
        for _, headers, body in log:
            request = {name: value for name, value in body.items() if not name.startswith("stream")}
            request["betas"] = headers.get("anthropic-beta")
            asked.append(json.dumps(request, sort_keys=True))
        return sorted(asked)


class _Handler(provider.Handler):
    disable_nagle_algorithm = True

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.server.requests.append((self.path, dict(self.headers), body))
        if body["model"].endswith("broken"):
            return self.send(400, json.dumps({"error": {"message": "too long"}}))
        number = next(self.server.numbers)
        if body.get("stream"):
            events = provider.EVENT_BUILDERS[self.kind](f"Answer {number}.")
            if self.kind == "completions":
                events[0]["choices"][0]["delta"]["role"] = "assistant"
                events[1]["choices"][0]["finish_reason"] = "stop"
            lines = [
                (f"event: {event['type']}\n" if "type" in event else "")
                + f"data: {json.dumps(event)}\n\n"
                for event in events
            ]
            return self.send(200, "".join(lines), "text/event-stream")
        response = provider.RESPONSE_BUILDERS[self.kind](f"Answer {number}.")
        response["id"] = f"resp_{number}"
        last = (body.get("messages") or body["input"])[-1].get("content") or ""
        text = last if isinstance(last, str) else last[0].get("text", "")
        if text.startswith("use "):
            self.add_tool_call(response, f"call_{number}", text.removeprefix("use "))
        return self.send(200, json.dumps(response))

    def add_tool_call(self, response, call_id, name):
        arguments = {"description": "Look.", "subagent_type": "general-purpose"}
        if name != "task":
            arguments = {}
        if self.kind == "messages":
            call = {"type": "tool_use", "id": call_id, "name": name, "input": arguments}
            response["content"].append(call)
            response["stop_reason"] = "tool_use"
        else:
            function = {"name": name, "arguments": json.dumps(arguments)}
            call = {"id": call_id, "type": "function", "function": function}
            response["choices"][0]["message"]["tool_calls"] = [call]


def config_of(thread="t"):
    return {"configurable": {"thread_id": thread, "user_id": thread}}


def say(graph, *texts, thread="t", **options):
    for text in texts:
        graph.invoke({"messages": [text]}, config_of(thread), **options)


def scripted(given=None):
    """A model without a server. It appends the texts of each request to `given`."""

    def reply(messages):
        if given is not None:
            given.append([message.text for message in messages])
        return AIMessage(f"You said {messages[-1].text[:20]}")

    return Model(reply=reply)


def bot(saver, model=None, *, prompt=lambda: RULES, keep=1000):
    """Gives its model a prompt and the last `keep` messages."""
    model = model or scripted()

    def answer(state):
        return {"messages": [model.invoke([SystemMessage(prompt()), *state["messages"][-keep:]])]}

    return graph_of(answer, checkpointer=saver)


def steps_of(client, thread="t"):
    return list(nested_steps(conversations.read(client, thread).all_steps))


def recorded(client, thread="t", **options):
    """Return the requests of all steps of a thread."""
    steps = steps_of(client, thread)
    return [request for step in steps for request in read_requests(client, thread, step, **options)]


def texts_of(request):
    return [message["content"] for message in request.messages]


def explain(capsys, *arguments, code=0):
    """Return what `explain` printed, with single spaces."""
    capsys.readouterr()
    assert main.run(["explain", *arguments]) == code
    printed = capsys.readouterr()
    return " ".join((printed.out + printed.err).split())
