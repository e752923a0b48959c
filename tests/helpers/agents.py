"""Shortcuts for writing, deleting and reading an agent's keys in tests."""

from collections.abc import Callable

import pytest

from statehouse import Statehouse, StatehouseError


def put(client: Statehouse, agent_id: str, key: str, value: object, **metadata: object) -> int:
    with client.begin_transaction(**metadata) as tx:
        tx.write(agent_id, key, value)
    assert tx.commit_ts is not None
    return tx.commit_ts


def remove(client: Statehouse, agent_id: str, key: str) -> int:
    with client.begin_transaction() as tx:
        tx.delete(agent_id, key)
    assert tx.commit_ts is not None
    return tx.commit_ts


def values_of(client: Statehouse, agent_id: str, **options: object) -> dict[str, object]:
    snapshot = client.snapshot(agent_id, **options)
    return {key: record.value for key, record in snapshot.records.items()}


def error_message(call: Callable[..., object], *arguments: object, **options: object) -> str:
    """Return the message of the StatehouseError that the call must raise."""
    with pytest.raises(StatehouseError) as raised:
        call(*arguments, **options)
    return str(raised.value)
