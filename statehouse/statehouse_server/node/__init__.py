"""One running node: its state and its consensus, wired."""
