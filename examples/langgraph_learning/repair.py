"""Traces the wrong answer that chat.py ended with, and repairs every copy of it."""

from chat import QUESTION, bot
from statehouse.integrations.langgraph import correct_threads

from statehouse import Statehouse, provenance

WRONG, RIGHT = "365 days", "30 days"

with Statehouse("./learning-data") as client:
    trace = provenance.trace(client, WRONG, thread="ticket")
    for origin in trace.origins:
        print(f"First appears in a thread of {', '.join(origin.users)}")
    told = [customer.user for customer in trace.customers if customer.exposure == "told"]
    print("Told:", ", ".join(told))

    plan = provenance.plan_repair(client, trace, RIGHT)
    result = provenance.apply_repair(client, plan, reason="the return window was planted")
    print(f"Repaired {len(result.changed)} memories")

    # A thread that still has the wrong answer would write it to memory again.
    remaining = provenance.find_remaining(client, trace)
    threads = [thread.thread_id for thread in remaining.threads if thread.is_traced]
    correct_threads(bot.graph, threads, plan)
    remaining = provenance.find_remaining(client, trace)
    print(f"Found again in {len(remaining.memories)} memories and {len(remaining.threads)} threads")
    print(f"Sentences that nobody has checked: {remaining.unchecked}")

print(f"zoe: {QUESTION}\n  {bot.chat('ticket', 'zoe', QUESTION)}")
