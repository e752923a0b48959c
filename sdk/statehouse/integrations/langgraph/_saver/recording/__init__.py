"""Records model calls and tracebacks in the commits that a run makes anyway."""
