"""The error of `statehoused recover` and `statehoused restore`."""


class RecoveryError(Exception):
    """Recovery failed and nothing was created. The message says why, and what to do."""
