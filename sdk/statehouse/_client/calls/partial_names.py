"""Keeps an erasure, rollback or merge of the prefix `user-1` away from the keys of `user-10`."""

from collections.abc import Iterable
from typing import Final

from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._shared.replicated.name_boundary import SEPARATORS, cuts
from statehouse.errors import InvalidRequestError
from statehouse.limits import NAME_BYTES_MAX

_LAST_CHARACTER: Final = "\U0010ffff"


def check(agent_id: str, prefix: str, keys: Iterable[str]) -> None:
    """Raise InvalidRequestError if the prefix ends within a name of one of these keys."""
    if (key := next((key for key in keys if cuts(prefix, key)), None)) is not None:
        raise InvalidRequestError(
            f"the prefix {prefix!r} ends in the middle of a name: it also matches key {key!r} of"
            f" agent {agent_id!r}. Nothing was changed. The name's own keys are {prefix!r} and"
            f" those under {prefix + '/'!r} and {prefix + ':'!r}; select the ones that you use."
            " To mean the longer names too, pass partial_names=True (--partial-names)"
        )


def require_none_written(tx: BaseTransaction, agent_id: str, prefix: str, since: int) -> None:
    """Fail the commit if a key that `check` would refuse was written after commit_ts `since`.

    Writes below the name itself do not conflict, so a busy customer cannot block their erasure.
    """
    starts = [prefix, *(prefix + separator + _LAST_CHARACTER for separator in SEPARATORS)]
    if len(starts[-1].encode()) > NAME_BYTES_MAX:
        tx._require_unwritten(agent_id, prefix, since)
        return
    ends = [*(prefix + separator for separator in SEPARATORS), ""]
    for after, last in zip(starts, ends, strict=True):
        tx._require_range(tx.namespace, agent_id, prefix, after, last, False, since)
