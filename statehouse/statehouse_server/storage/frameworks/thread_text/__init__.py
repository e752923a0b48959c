"""The text of each thread, which every node derives from its history in order to search it quickly.

See docs/design/history.md#searching-threads.
"""
