"""A crash-safe LangGraph agent that refunds customers after human approval.

    python agent.py ask ada "Order 7 never came"      propose a refund and wait
    python agent.py answer ada yes                    approve it and continue
    python agent.py resume ada                        continue after a crash

Decisions and payments are stored alongside LangGraph's checkpoints in the agent `ada`, so they can
be replayed, forked and explained together.
"""

import argparse
import os
import re
import signal
from typing import Any, TypedDict

from langchain_core.runnables import RunnableConfig
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt
from statehouse.integrations.langgraph import StatehouseSaver

from statehouse import Statehouse, Transaction

ACTOR = "refund agent"
PRICES = {"7": 40, "8": 120}


class Case(TypedDict, total=False):
    complaint: str
    refund: int
    outcome: str


class Desk:
    """The graph's nodes. With `crashes`, the process dies between payment and checkpoint."""

    def __init__(self, client: Statehouse, *, crashes: bool = False) -> None:
        self.client = client
        self.crashes = crashes

    def propose(self, case: Case, config: RunnableConfig) -> Case:
        """Decide how much to refund. A real agent would call its model here."""
        complaint = case["complaint"]
        order = re.search(r"\d+", complaint)
        price = PRICES.get(order[0], 0) if order else 0
        refund = price if "never" in complaint else price // 2
        self.client.put(_thread(config), "proposal", refund, actor=ACTOR, reason=complaint)
        return {"refund": refund}

    def approve(self, case: Case) -> Case:
        """Wait for approval. No process needs to run in the meantime."""
        return {"outcome": interrupt(f"refund {case['refund']}?")}

    def pay(self, case: Case, config: RunnableConfig) -> Case:
        """Pay once. After a crash, this step runs again and finds the existing payment."""
        thread = _thread(config)

        def pay_once(tx: Transaction) -> None:
            approval = tx.get(thread, "approval")
            if approval == "yes" and not tx.get_state(thread, "payment").exists:
                tx.write(thread, "payment", case["refund"])

        self.client.transact(pay_once, actor=ACTOR, reason="approved")
        if self.crashes:
            os.kill(os.getpid(), signal.SIGKILL)
        is_paid = self.client.get_state(thread, "payment").exists
        return {"outcome": f"refunded {case['refund']}" if is_paid else "declined"}

    def decide(self, thread: str, answer: str, person: str) -> None:
        """Record the decision, who made it, and the proposal that it refers to."""
        with self.client.begin_transaction(actor=person, reason=f"said {answer}") as tx:
            tx.get_state(thread, "proposal")
            tx.write(thread, "approval", answer)


def _thread(config: RunnableConfig) -> str:
    thread: str = config["configurable"]["thread_id"]
    return thread


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("command", choices=["ask", "answer", "resume"])
    parser.add_argument("thread")
    parser.add_argument("text", nargs="?", default="")
    parser.add_argument("--by", default="reviewer", metavar="NAME", help="name of the approver")
    parser.add_argument("--crash", action="store_true", help="crash right after the payment")
    options = parser.parse_args()
    with Statehouse() as client, StatehouseSaver() as saver:
        desk = Desk(client, crashes=options.crash)
        graph = StateGraph(Case)
        graph.add_sequence([desk.propose, desk.approve, desk.pay])
        graph.add_edge(START, "propose")
        agent = graph.compile(checkpointer=saver)
        work: Any = None
        if options.command == "ask":
            work = {"complaint": options.text}
        elif options.command == "answer":
            desk.decide(options.thread, options.text, options.by)
            work = Command(resume=options.text)
        thread = {"configurable": {"thread_id": options.thread}}
        case = agent.invoke(work, thread, durability="sync")
        if questions := case.get("__interrupt__"):
            client.label(options.thread, "asked")
            print(f"waiting for approval: {questions[0].value}")
        else:
            print(case["outcome"])


if __name__ == "__main__":
    main()
