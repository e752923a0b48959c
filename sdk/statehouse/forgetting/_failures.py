"""How `forget` and `expire` treat an error in one of their many commits.

They go on with the other items for as long as the cluster answers. An error describes only its own
call, so it is quoted as that: its "nothing was written" is not the result of the whole command.
"""

from collections.abc import Sequence
from typing import Final

from statehouse import AsyncStatehouse
from statehouse.errors import StatehouseError

_NAMES_SHOWN: Final = 20


async def failure_of_item(client: AsyncStatehouse, error: StatehouseError) -> str:
    """Return why an item failed, or raise its error if the cluster no longer answers.

    Without a cluster, each remaining item would wait for its own timeout.
    """
    try:
        await client.head()
    except StatehouseError:
        raise error from None
    return _quote(error)


def interruption(error: StatehouseError, verb: str, names: Sequence[str]) -> StatehouseError:
    """Return the error of a command that had "erased" or "deleted" items before a call failed."""
    listed = ", ".join(names[:_NAMES_SHOWN])
    if len(names) > _NAMES_SHOWN:
        listed += f" and {len(names) - _NAMES_SHOWN:,} more"
    return StatehouseError(
        f"{verb} {listed}; then {_quote(error)}. The items before it stay {verb}; repeat the"
        " request to finish"
    )


def _quote(error: StatehouseError) -> str:
    return f'one call failed with "{error}"'
