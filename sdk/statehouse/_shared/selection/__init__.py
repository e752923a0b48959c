"""What the node and the client must judge alike when they filter, order and search.

conditions, ordering, typed_text   the operators of a query or a filter, and how values compare
words, cosines, attachments        keyword and semantic search
text_folding, json_escapes         the search of threads and of all history for a text
store_items, mcp_facts, names      the layouts of the frameworks whose records a node selects

Only reads use them, so a change needs no feature level. pyproject.toml lists the modules that may
import a layout.
"""
