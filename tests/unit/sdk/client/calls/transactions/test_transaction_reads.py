"""Range reads and multi-key reads in a transaction, on a real node."""

import asyncio
from random import Random

import pytest
from statehouse.errors import ConflictError, InvalidRequestError, TooLargeError
from statehouse.limits import TRANSACTION_RANGES_MAX

from statehouse import Get, Scan


async def put(client, **values):
    async with client.begin_transaction() as tx:
        for key, value in values.items():
            tx.write("room", key, value)


def test_phantom_write_conflicts(run_with_client):
    async def scenario(client):
        first, second = client.begin_transaction(), client.begin_transaction()
        for number, tx in enumerate((first, second)):
            assert await tx.list_keys("room", prefix="booking/") == []
            tx.write("room", f"booking/{number}", "me")
        await first.commit()
        with pytest.raises(ConflictError) as caught:
            await second.commit()
        assert [conflict.key for conflict in caught.value.conflicts] == ["booking/0"]

    run_with_client(scenario)


def test_transact_retries_range_conflicts(run_with_client):
    async def scenario(client):
        async def book(tx):
            if await tx.scan_prefix("room", "booking/"):
                return False
            tx.write("room", f"booking/{id(tx)}", "me")
            return True

        booked = await asyncio.gather(*[client.transact(book) for _ in range(20)])
        assert booked.count(True) == 1
        assert len(await client.list_keys("room")) == 1

    run_with_client(scenario)


def test_all_kinds_of_read_share_one_snapshot(run_with_client):
    async def scenario(client):
        async def by_list(tx):
            return await tx.list_keys("room")

        async def by_scan(tx):
            return [record.key for record in await tx.scan_prefix("room", "")]

        async def by_many(tx):
            return [
                key
                for key, record in (await tx.get_many("room", ["a", "b"])).items()
                if record.exists
            ]

        await put(client, a=1)
        for first_read in (by_list, by_scan, by_many):
            tx = client.begin_transaction()
            assert await first_read(tx) == ["a"]
            await put(client, b=2)
            for read in (by_list, by_scan, by_many):
                assert await read(tx) == ["a"]
            assert not (await tx.get_state("room", "b")).exists
            with pytest.raises(ConflictError):
                await tx.commit()
            async with client.begin_transaction() as deleter:
                deleter.delete("room", "b")

    run_with_client(scenario)


def test_only_the_range_that_was_read_is_validated(run_with_client):
    async def scenario(client):
        await put(client, a=1, c=1, e=1, g=1)
        for page, keys, keys_in_range in (
            ({"limit": 2}, "ac", "abc"),
            ({"limit": 2, "reverse": True}, "ge", "efgh"),
            ({"limit": 1, "after": "a"}, "c", "bc"),
            ({"limit": 1, "after": "e", "reverse": True}, "c", "cd"),
            ({"limit": 9, "after": "e"}, "g", "fgh"),
            ({"limit": 0}, "", ""),
        ):
            for key in "abcdefgh":
                tx = client.begin_transaction()
                assert await tx.list_keys("room", **page) == list(keys)
                async with client.begin_transaction() as other:
                    other.write("room", key, 2)
                    if key in "bdfh":
                        other.delete("room", key)
                if key in keys_in_range:
                    with pytest.raises(ConflictError):
                        await tx.commit()
                else:
                    await tx.commit()

    run_with_client(scenario)


def test_pages_include_own_writes(run_with_client):
    async def scenario(client):
        random = Random(3)
        for _ in range(60):
            agent, names = f"agent-{random.random()}", "abcdefgh"
            state = {}
            for case in ("committed", "own"):
                tx = client.begin_transaction()
                for key in random.sample(names, random.randint(0, 6)):
                    if key in state and random.random() < 0.6:
                        tx.delete(agent, key)
                        del state[key]
                    else:
                        tx.write(agent, key, case)
                        state[key] = case
                if case == "committed":
                    await tx.commit()
            for reverse in (False, True):
                limit, after = random.randint(1, 4), random.choice(["", *names])
                records = await tx.scan_prefix(agent, "", limit=limit, after=after, reverse=reverse)
                expected = [
                    (key, state[key])
                    for key in sorted(state, reverse=reverse)
                    if not after or (key < after if reverse else key > after)
                ]
                assert [(record.key, record.value) for record in records] == expected[:limit]
                keys = await tx.list_keys(agent, limit=limit, after=after, reverse=reverse)
                assert keys == [key for key, _ in expected[:limit]]
            await tx.commit()

    run_with_client(scenario)


def test_get_many_validates_each_key(run_with_client):
    async def scenario(client):
        await put(client, a=1, b=2)
        tx = client.begin_transaction()
        tx.write("room", "own", 3)
        records = await tx.get_many("room", ["b", "own", "none", "a"])
        assert {key: record.value for key, record in records.items()} == {
            "b": 2,
            "own": 3,
            "none": None,
            "a": 1,
        }
        assert await tx.get_many("room", ["a"]) == {"a": records["a"]}
        await put(client, none=1)
        with pytest.raises(ConflictError):
            await tx.commit()

    run_with_client(scenario)


def test_read_validates_each_query(run_with_client):
    queries = (Get("room", "a"), Scan("room", "b", limit=2, reverse=True), Get("room", "own"))

    async def scenario(client):
        await put(client, a=1, b1=1, b2=1, b3=1, c=1)
        for key in ("a", "b1", "b2", "b0", "c"):
            tx = client.begin_transaction()
            tx.write("room", "own", 2)
            tx.delete("room", "b3")
            a, page, own_write = (await tx.read(*queries, Scan("room", limit=0)))[:3]
            assert (a.value, own_write.value, [record.key for record in page]) == (
                1,
                2,
                ["b2", "b1"],
            )
            await put(client, **{key: 1})
            if key in ("a", "b1", "b2"):
                with pytest.raises(ConflictError):
                    await tx.commit()
            else:
                await tx.commit()
                async with client.begin_transaction() as restore_tx:
                    restore_tx.write("room", "b3", 1)
        assert await client.begin_transaction().read() == []
        with pytest.raises(InvalidRequestError, match="reads from one snapshot"):
            await client.begin_transaction().read(Get("room", "a", at=1))

    run_with_client(scenario)


def test_invalid_arguments_leave_the_transaction_usable(run_with_client):
    async def scenario(client):
        tx = client.begin_transaction()
        with pytest.raises(InvalidRequestError, match="does not start with the prefix"):
            await tx.list_keys("room", prefix="job/", after="a")
        with pytest.raises(InvalidRequestError):
            await tx.scan_prefix("room", "", limit=-1)
        for number in range(TRANSACTION_RANGES_MAX):
            await tx.list_keys("room", prefix=str(number))
        await tx.list_keys("room", prefix="0")
        with pytest.raises(TooLargeError, match="ranges"):
            await tx.list_keys("room", prefix="x")
        await tx.commit()

    run_with_client(scenario)


def test_explain_includes_range_reads(run_with_client):
    async def scenario(client):
        await put(client, **{"note/1": "dry"})
        await put(client, **{"note/2": "wet", "other": 1})
        async with client.begin_transaction() as tx:
            await tx.scan_prefix("room", "note/", limit=1, reverse=True)
            await tx.list_keys("nobody", prefix="x/")
            tx.write("room", "sum", "wet")
        explanation = await client.explain("room", "sum")
        assert [str(key_range) for key_range in explanation.root.ranges] == [
            "room/note/* from the end up to note/2",
            "nobody/x/*",
        ]
        assert [(read.key, read.commit_ts) for read in explanation.root.reads] == [("note/2", 2)]
        assert sorted(explanation.commits) == [2, 3]
        assert explanation.tree()[2:4] == [
            "├─ scanned room/note/* from the end up to note/2 at commit 2",
            "├─ scanned nobody/x/* at commit 2",
        ]
        assert explanation.to_dict()["commits"][0]["ranges"][1]["agent_id"] == "nobody"

    run_with_client(scenario)
