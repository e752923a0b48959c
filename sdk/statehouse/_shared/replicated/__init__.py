"""Rules that decide the results of log entries. A change here needs a new feature level.

Every node applies these rules, also to entries that an earlier release wrote. So even one more
separator or marker would make nodes of two releases disagree, and change what old entries do.
See "Changing a format" in docs/compatibility.md. The client uses them to predict the node.
"""
