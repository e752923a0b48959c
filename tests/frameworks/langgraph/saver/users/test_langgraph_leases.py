"""A saver in the block of a lease on its thread."""

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.langgraph import StatehouseSaver

from statehouse import LeaseLostError


def test_a_holder_erases_the_thread_that_it_has_locked(statehouse):
    saver = StatehouseSaver(statehouse, erase_on_delete=True)
    graph = StateGraph(MessagesState).add_node("node", lambda _: {}).add_edge(START, "node")
    graph.compile(saver).invoke({"messages": ["marmalade"]}, {"configurable": {"thread_id": "t"}})

    def delete_under_lease():
        with statehouse.lease("t", "lock"):
            saver.delete_thread("t")
            with pytest.raises(LeaseLostError):  # The removal of its agent has ended the lease.
                statehouse.put("t", "key", 1)

    with pytest.raises(LeaseLostError, match="when its block ended"):
        delete_under_lease()
    assert not any(page.matches for page in statehouse.find_text("marmalade", history=True))
