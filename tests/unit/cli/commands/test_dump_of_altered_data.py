"""`dump` on a node whose database was changed behind its back."""

import asyncio

import pytest
from statehouse.cli.main import run as statehousectl
from statehouse.models import Attached
from statehouse_server.core.keys import Table, latest_key

from statehouse import AsyncStatehouse
from tests.helpers.served_node import run, serving


def replace(table, key, old, new):
    def alter(database):
        row_key, row = database.first(table, latest_key("default", "a", key))
        assert old in row
        database.write([(table, row_key, row.replace(old, new, 1))], [])

    return alter


def make_a_tombstone(database):
    row_key, row = database.first(Table.RECORDS, latest_key("default", "a", "small"))
    database.write([(Table.RECORDS, row_key, b"\0" + row[1:])], [])


def hide_a_key(database):
    row_key = latest_key("default", "a", "small")
    database.write([], [(Table.LIVE, row_key), (Table.LATEST, row_key)])


ALTERATIONS = {
    "a value": replace(Table.RECORDS, "small", b"truth", b"fraud"),
    "an attachment": replace(Table.RECORDS, "small", b"vector", b"forged"),
    "a large value": replace(Table.PARTS, "large", b"truth", b"fraud"),
    "a deletion": make_a_tombstone,
    "an index": hide_a_key,
}


@pytest.mark.parametrize("agent_id", ["a", "fork"])
@pytest.mark.parametrize("alter", ALTERATIONS.values(), ids=ALTERATIONS)
def test_a_dump_of_altered_data_fails_and_writes_no_file(tmp_path, capsys, alter, agent_id):
    file = tmp_path / "dump.json"

    async def scenario():
        async with (
            serving(tmp_path / "node") as served,
            AsyncStatehouse(served.address) as client,
        ):

            async def dump(agent_id):
                arguments = ["--url", served.address, "dump", agent_id, "-o", str(file)]
                return await asyncio.to_thread(statehousectl, arguments)

            await client.put("a", "small", Attached("truth", b"vector"))
            await client.put("a", "large", b"truth" * 300_000)
            await client.fork("a", "fork")
            await client.put("bystander", "small", "truth")
            served.consensus.be_the_only_member()
            alter(served.files.store._database)
            assert (await dump(agent_id), file.exists()) == (1, False)
            assert "statehousectl verify" in capsys.readouterr().err
            assert (await dump("bystander"), file.exists()) == (0, True)

    run(scenario)
