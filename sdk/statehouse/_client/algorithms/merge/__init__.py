"""Three-way merge of agents: finding the merge base, merging keys, and batching the writes."""
