"""Errors that several integrations raise."""

from statehouse import StatehouseError


class LostValueError(StatehouseError):
    """A checkpoint or message exists, but part of it was erased or trimmed by retention."""
