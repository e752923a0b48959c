"""The items of the LangGraph store, as operators see them.

    period_revert, period_impact    undo what a period wrote, and find who read it
    period_log                      find what a period wrote
    committing                      commit the repairs of many items, and find them again
    browsing, editing               list and search items; change one
    store_layout                    the agents and keys of the items

Nothing here imports LangGraph, and nothing is public API. The store that a bot uses is in
`integrations.langgraph`, and `forgetting` erases memories.
"""
