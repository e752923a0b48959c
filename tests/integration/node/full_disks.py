"""Fills a node's disk, and recognizes the error that follows."""

import os

from statehouse.errors import StorageFullError

from statehouse import OutcomeUnknownError, TransactionAbortedError
from tests.helpers.waiting import eventually


def write_values(client, agent_id):
    """Write enough incompressible values to make up most of an SST file."""
    values = {f"k{number:02}": os.urandom(3000).hex() for number in range(40)}
    with client.begin_transaction() as tx:
        for key, value in values.items():
            tx.write(agent_id, key, value)
    for member in client.cluster.status().members:
        eventually(
            lambda address=member.client_address: (
                client.cluster.status(address).commit_ts >= tx.commit_ts
            ),
        )
    return values


def is_rejected_as_full(client, agent_id):
    """Return whether a write is rejected for lack of space, or None if its outcome is unknown."""
    tx = client.begin_transaction()
    tx.write(agent_id, "k", 2)
    try:
        tx.commit()
    except OutcomeUnknownError:
        return None
    except TransactionAbortedError as error:
        return isinstance(error.cause, StorageFullError)
    return False
