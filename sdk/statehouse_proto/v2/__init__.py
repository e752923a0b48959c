"""The current protocol: the state, history, cluster and access services."""
