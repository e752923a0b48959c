"""All kinds of invalid histories by name, with the checkers that must reject them."""

from tests.checkers import forged_commits, forged_responses
from tests.checkers.forging import LINEARIZABILITY, ORDER, Forgery

FORGERIES: dict[str, Forgery] = {**forged_commits.KINDS, **forged_responses.KINDS}

__all__ = ["FORGERIES", "LINEARIZABILITY", "ORDER", "Forgery"]
