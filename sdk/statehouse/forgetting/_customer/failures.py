"""How `forget` and `expire` treat an error in one of their many commits.

They go on with the other items for as long as the cluster answers. An error describes only its own
call, so its "nothing was written" must not reach the operator as the result of the whole command.
"""

import re
from collections.abc import Sequence
from typing import Final

from statehouse import AsyncStatehouse
from statehouse.errors import StatehouseError

_NO_EFFECT: Final = re.compile(r"nothing was (written|erased)", re.IGNORECASE)
_NAMES_SHOWN: Final = 20


async def failure_of_item(client: AsyncStatehouse, error: StatehouseError) -> str:
    """Return why an item failed, or raise its error if the cluster no longer answers.

    Without a cluster, each remaining item would wait for its own timeout.
    """
    try:
        await client.head()
    except StatehouseError:
        raise error from None
    return _describe(error)


def add_progress(error: StatehouseError, verb: str, names: Sequence[str]) -> None:
    """Make an error that ends a command say which items were "erased" or "deleted" before it."""
    if not names:
        return
    listed = ", ".join(names[:_NAMES_SHOWN])
    if len(names) > _NAMES_SHOWN:
        listed += f" and {len(names) - _NAMES_SHOWN:,} more"
    error.args = (f"{verb} {listed}; then a call failed: {_describe(error)}",)


def _describe(error: StatehouseError) -> str:
    return _NO_EFFECT.sub("this call had no effect", str(error))
