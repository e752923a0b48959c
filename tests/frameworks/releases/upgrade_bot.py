"""A LangGraph bot with memories, which test_upgrade.py runs with this release and the last one.

    python upgrade_bot.py URL CUSTOMER...

It talks with each customer once, and then with the last one until its standard input is closed.
It prints its version, and then a line of JSON for each turn that was acknowledged. Nothing is
retried, so any error ends it.
"""

import json
import select
import sys
from uuid import uuid4

from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from statehouse import Statehouse, __version__

PAUSE_S = 0.5


def reply(state, config, store):
    """Remember the question, and answer with the one that was remembered before."""
    memories = "memories", config["configurable"]["user_id"]
    question = state["messages"][-1].text
    previous = store.get(memories, "last")
    store.put(memories, "last", {"text": question})
    store.put(memories, f"turn-{len(state['messages']) // 2}", {"text": question})
    return {"messages": [("ai", f"Before, you said: {previous and previous.value['text']}")]}


def build(client, node=reply):
    builder = StateGraph(MessagesState).add_node("reply", node).add_edge(START, "reply")
    return builder.compile(StatehouseSaver(client), store=StatehouseStore(client))


def config_of(customer):
    return {"configurable": {"thread_id": f"thread-{customer}", "user_id": customer}}


def email_of(customer):
    return f"{customer}@example.com"


def talk(graph, customer):
    question = f"I am {email_of(customer)}, and ask about order {uuid4()}"
    state = graph.invoke({"messages": [question]}, config_of(customer))
    turn = {"customer": customer, "question": question, "answer": state["messages"][-1].text}
    print(json.dumps(turn), flush=True)


def main(url, *customers):
    print(__version__, flush=True)
    with Statehouse(url, timeout=60) as client:
        graph = build(client)
        for customer in customers:
            talk(graph, customer)
        while not select.select([sys.stdin], [], [], PAUSE_S)[0]:
            talk(graph, customers[-1])


if __name__ == "__main__":
    main(*sys.argv[1:])
