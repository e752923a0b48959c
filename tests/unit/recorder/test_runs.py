"""Records, replays, resumes and forks runs on a real node, using tools as the calls."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import signal
import subprocess
import sys
from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass
from threading import Event, Thread

import pytest
from statehouse.recorder import (
    DivergenceError,
    Run,
    fork,
    now,
    random_numbers,
    record,
    recover,
    replay,
    sessions,
    tool,
    writer,
)

from statehouse import (
    AsyncStatehouse,
    ConflictError,
    InvalidRequestError,
    ManagedKeyError,
    NotFoundError,
    UnavailableError,
    register_type,
)


class TravelAgent:
    """An agent with two tools that count their real invocations."""

    def __init__(self):
        self.calls = []
        self.failing_city = ""

    def look(self, city):
        self.calls.append(city)
        if city == self.failing_city:
            raise KeyError(city)
        return {"city": city, "degrees": len(city)}

    def work(self, *cities):
        look = tool(self.look)
        return [look(city)["degrees"] for city in cities]


@pytest.fixture
def travel_agent():
    return TravelAgent()


def test_replay_does_not_call_tools(client, agent_id, travel_agent, tmp_path):
    def application():
        return now(), random_numbers().random(), travel_agent.work("Rome", "Paris")

    with record(agent_id, "trip", client=client):
        first = application()
    run = Run.load(agent_id, "trip", client)
    run.save(tmp_path / "trip.json")
    with replay(run):
        assert application() == first
    assert replay(tmp_path / "trip.json")(application)() == first
    assert travel_agent.calls == ["Rome", "Paris"]
    assert [(call.kind, call.info["state"]) for call in run.calls] == [
        ("clock", "done"),
        ("random", "done"),
        ("tool", "done"),
        ("tool", "done"),
    ]
    events = client.replay(agent_id, run_id="trip")
    assert {"run started", "run done"} < {event.metadata.reason for event in events}


def test_replay_stops_at_the_first_divergence(client, agent_id, travel_agent):
    with record(agent_id, "trip", client=client):
        travel_agent.work("Rome", "Paris")
    run = Run.load(agent_id, "trip", client)

    def swallow_errors():
        try:
            travel_agent.work("Rome", "Oslo")
        except Exception:
            travel_agent.work("Bern")

    with pytest.raises(DivergenceError, match=r'recorded "Paris"\n.*actual   "Oslo"'), replay(run):
        swallow_errors()
    with pytest.raises(DivergenceError, match="actual   no more calls"), replay(run):
        travel_agent.work("Rome")
    assert travel_agent.calls == ["Rome", "Paris"]


def test_tools_can_be_executed_and_compared(client, agent_id, travel_agent):
    with record(agent_id, "trip", client=client):
        time = now()
        travel_agent.work("Rome")
    run = Run.load(agent_id, "trip", client)
    with replay(run, serve=["model"]):
        assert now() == time
        travel_agent.work("Rome")
    assert travel_agent.calls == ["Rome", "Rome"]
    with pytest.raises(InvalidRequestError, match="it takes"):
        replay(run, serve=["models"])
    diverging_replay = replay(run, serve=False)(lambda: (now(), travel_agent.work("Oslo")))
    with pytest.raises(DivergenceError, match="Oslo"):
        diverging_replay()


def test_replay_applies_the_same_redaction(client, agent_id, travel_agent):
    def hide(text):
        return text.replace("Rome", "<city>")

    with record(agent_id, "trip", client=client, redact=hide):
        travel_agent.work("Rome")
    assert "Rome" not in str(list(client.replay(agent_id)))
    with replay(Run.load(agent_id, "trip", client), redact=hide):
        travel_agent.work("Rome")
    assert travel_agent.calls == ["Rome"]


def test_failed_run_resumes_and_complete_run_does_not(client, agent_id, travel_agent):
    travel_agent.failing_city = "Paris"
    with pytest.raises(KeyError), record(agent_id, "trip", client=client):
        travel_agent.work("Rome", "Paris", "Oslo")
    failed = Run.load(agent_id, "trip", client)
    assert (failed.info["state"], failed.info["error"]) == ("failed", "KeyError: 'Paris'")
    with pytest.raises(KeyError, match="Paris"), replay(failed):
        travel_agent.work("Rome", "Paris", "Oslo")

    travel_agent.failing_city = ""
    with record(agent_id, "trip", client=client):
        assert travel_agent.work("Rome", "Paris", "Oslo") == [4, 5, 4]
    assert travel_agent.calls == ["Rome", "Paris", "Paris", "Oslo"]
    complete = Run.load(agent_id, "trip", client)
    assert "error" not in complete.info
    with replay(complete):
        assert travel_agent.work("Rome", "Paris", "Oslo") == [4, 5, 4]
    with fork(complete, 4, f"{agent_id}-b", client=client):
        assert travel_agent.work("Rome", "Paris", "Bern") == [4, 5, 4]
    assert travel_agent.calls[4:] == ["Bern"]
    with replay(Run.load(f"{agent_id}-b", "trip", client)):
        assert travel_agent.work("Rome", "Paris", "Bern") == [4, 5, 4]
    with (
        pytest.raises(InvalidRequestError, match="complete"),
        record(agent_id, "trip", client=client),
    ):
        pass


def test_id_of_a_deleted_run_can_be_reused(client, agent_id, travel_agent):
    for erase in (lambda: client.erase(agent_id, prefix="runs/trip"), lambda: None):
        with record(agent_id, "trip", client=client):
            travel_agent.work("Rome")
        erase()
    assert len(Run.load(agent_id, "trip", client).calls) == 1


def test_fork_continues_from_a_call(client, agent_id, travel_agent):
    def application(agent):
        for city in ("Rome", "Paris", "Oslo"):
            travel_agent.work(city)
            client.append(agent, "seen/", city)

    with record(agent_id, "trip", client=client):
        application(agent_id)
    run = Run.load(agent_id, "trip", client)
    with fork(run, 3, f"{agent_id}-b", client=client) as forked:
        assert client.get_state(forked.agent_id, "seen/").exists is False
        assert [row.value for row in client.scan_prefix(forked.agent_id, "seen/")] == [
            "Rome",
            "Paris",
        ]
        travel_agent.work("Oslo", "Bern")
    assert travel_agent.calls == ["Rome", "Paris", "Oslo", "Oslo", "Bern"]
    reloaded = Run.load(f"{agent_id}-b", "trip", client)
    assert [call.request["arguments"]["city"] for call in reloaded.calls] == [
        "Rome",
        "Paris",
        "Oslo",
        "Bern",
    ]
    assert reloaded.info["forked_from"] == {"agent_id": agent_id, "run_id": "trip", "call": 3}
    assert reloaded.info["calls"] == {"tool": 4}
    with fork(reloaded, 2, f"{agent_id}-c", client=client):
        travel_agent.work("Rome", "Bonn")
    assert travel_agent.calls[5:] == ["Bonn"]
    with pytest.raises(InvalidRequestError, match="no call 9"), fork(run, 9, "x", client=client):
        pass


CRASHING_SCRIPT = """
import os, signal, sys
from statehouse.recorder import record, tool

@tool
def look(city):
    print(city, flush=True)
    if city == sys.argv[1]:
        os.kill(os.getpid(), signal.SIGKILL)
    return len(city)

with record("scout", "trip"):
    print(sum(map(look, ["Rome", "Paris", "Oslo"])))
"""


def test_killed_run_resumes(server, tmp_path):
    environment = os.environ | {"STATEHOUSE_URL": server.url, "STATEHOUSE_NAMESPACE": "killed"}
    (tmp_path / "program.py").write_text(CRASHING_SCRIPT)

    def run(dies_at):
        command = [sys.executable, str(tmp_path / "program.py"), dies_at]
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    assert run("Paris").stdout.split() == ["Rome", "Paris"]
    with server.client(namespace="killed") as client:
        killed = Run.load("scout", "trip", client)
    assert [call.info["state"] for call in killed.calls] == ["done"]
    assert run("nowhere").stdout.split() == ["Paris", "Oslo", "13"]


FORKING_SCRIPT = """
import os, sys
from statehouse.recorder import record, tool
from statehouse.recorder.sessions import current

with record("scout", "forked"):
    if not os.fork():
        sys.exit(tool(len)("abc") + (current() is not None))
    print(os.waitstatus_to_exitcode(os.wait()[1]))
"""


def test_a_forked_process_is_not_recorded(server, tmp_path):
    environment = os.environ | {"STATEHOUSE_URL": server.url, "STATEHOUSE_NAMESPACE": "forked"}
    command = [sys.executable, "-W", "ignore", "-c", FORKING_SCRIPT]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert (result.stdout, result.returncode) == ("3\n", 0), result.stderr


def test_async_functions_can_be_decorated(client, agent_id):
    with record(agent_id, "trip", client=client):
        asyncio.run(slow(1))

    @replay(Run.load(agent_id, "trip", client))
    async def application():
        return await slow(1)

    assert asyncio.run(application()) == asyncio.run(application()) == 1


def test_claim_holder_can_record(client, agent_id, travel_agent):
    with client.claim(agent_id) as claim, record(agent_id, "trip", client=claim.client):
        travel_agent.work("Rome")
    assert len(Run.load(agent_id, "trip", client).calls) == 1


def test_concurrent_runs_are_separate(client, agent_id, travel_agent):
    async def run_agent(name):
        async with record(agent_id, name, client=client):
            await slow(len(name))
            await asyncio.to_thread(travel_agent.work, name)

    async def main():
        await asyncio.gather(*map(run_agent, ("a", "bb", "ccc")))

    asyncio.run(main())
    for name in ("a", "bb", "ccc"):
        calls = Run.load(agent_id, name, client).calls
        assert [call.info["answered"] for call in calls] == [
            str(len(name)),
            f'{{"city": "{name}", "degrees": {len(name)}}}',
        ]


def test_thread_patch_is_compatible_with_sentry(monkeypatch, travel_agent):
    start = Thread.start

    def start_like_sentry(thread):
        run = getattr(thread.run, "__func__", thread.run)
        thread.run = lambda *arguments: run(thread, *arguments[1:])
        start(thread)

    monkeypatch.setattr(Thread, "start", start_like_sentry)
    monkeypatch.setattr(ThreadPoolExecutor, "submit", ThreadPoolExecutor.submit)
    sessions._patch_threads.__wrapped__()
    monkeypatch.setattr(sessions, "_current_recorder", ContextVar("here", default="a run"))
    thread = Thread(target=travel_agent.calls.append, args=["Rome"])
    thread.start()
    thread.join()
    assert travel_agent.calls == ["Rome"]


def test_run_records_only_the_threads_that_it_starts(client, agent_id, travel_agent):
    @tool(ignore=["pool"])
    def research(pool):
        in_pool = pool.submit(travel_agent.work, "Rome")
        thread = Thread(target=travel_agent.work, args=["Paris"])
        thread.start()
        thread.join()
        return in_pool.result()

    with ThreadPoolExecutor(1) as pool:
        with record(agent_id, "trip", client=client):
            research(pool)
            # The same pool also serves an unrelated request.
            Context().run(pool.submit, travel_agent.work, "Oslo").result()
        run = Run.load(agent_id, "trip", client)
        assert sorted(call.info["asked"] for call in run.calls[1:]) == [
            '{"city": "Paris"}',
            '{"city": "Rome"}',
        ]
        assert [call.info.get("within") for call in run.calls] == [None, 1, 1]
        with replay(run, serve=["model"]):
            research(pool)
        pool.submit(travel_agent.work, "Bern").result()
    assert len(Run.load(agent_id, "trip", client).calls) == 3


def test_self_recording_application_can_be_replayed_and_forked(client, agent_id, travel_agent):
    def application(*cities):
        with record(agent_id, "trip", client=client) as recorder:
            travel_agent.work(*cities)
            return recorder.agent_id

    assert application("Rome", "Paris") == agent_id
    run = Run.load(agent_id, "trip", client)
    replay(run)(application)("Rome", "Paris")
    assert (
        fork(run, 2, f"{agent_id}-b", client=client)(application)("Rome", "Oslo") == f"{agent_id}-b"
    )
    assert travel_agent.calls == ["Rome", "Paris", "Oslo"]
    assert Run.load(agent_id, "trip", client) == run


def test_an_asyncio_client_records_in_its_namespace_and_stays_open(server, client, agent_id):
    async def main():
        async with AsyncStatehouse(server.url) as root:
            scoped = root.with_options(namespace="other")
            async with record(agent_id, "trip", client=scoped):
                await slow(1)
            assert await scoped.get(agent_id, "runs/trip") is not None
            return Run.load(agent_id, "trip", scoped)

    run = asyncio.run(main())
    assert [call.info["name"] for call in run.calls] == ["slow"]
    assert Run.find(agent_id, "trip", client) is None


@tool
async def slow(number):
    """A tool that returns its argument after a short delay."""
    await asyncio.sleep(0.001 * (number % 3))
    return number


def test_concurrent_calls_are_matched(client, agent_id):
    # Many clients have methods that are not async, and return a coroutine.
    tools = slow, tool(lambda number: slow.__wrapped__(number))

    async def application():
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(tools[number % 2](number)) for number in range(12)]
        with ThreadPoolExecutor(4) as pool:
            names = list(pool.map(tool(str.upper), "abcdef"))
        return [task.result() for task in tasks], names

    async def main():
        async with record(agent_id, "trip", client=client):
            first = await application()
        run = Run.load(agent_id, "trip", client)
        async with replay(run):
            assert await application() == first
        assert len({call.info["line"] for call in run.calls}) > 1

    asyncio.run(main())


def test_cancelled_call_is_cancelled_in_the_replay(client, agent_id):
    @tool
    async def hang():
        await asyncio.sleep(60)

    async def application():
        try:
            async with asyncio.timeout(0.05):
                await hang()
        except TimeoutError:
            return await slow(1)

    async def main():
        async with record(agent_id, "trip", client=client):
            await application()
        async with replay(Run.load(agent_id, "trip", client)):
            assert await application() == 1

    asyncio.run(main())


def test_tool_with_nested_calls_is_served_as_one(client, agent_id, travel_agent):
    @tool
    def research(cities):
        return sum(travel_agent.work(*cities))

    with record(agent_id, "trip", client=client):
        total = research(["Rome", "Paris"])
        travel_agent.work("Oslo")
    run = Run.load(agent_id, "trip", client)
    for serve_option, expected_call_count in ((True, 3), (["model"], 6)):
        with replay(run, serve=serve_option):
            assert research(["Rome", "Paris"]) == total
            travel_agent.work("Oslo")
        assert len(travel_agent.calls) == expected_call_count


@dataclass
class Place:
    name: str


def test_load_rebuilds_non_json_results(client, agent_id, caplog):
    find = tool(load=lambda fields: Place(**fields))(lambda name: Place(name))
    untyped = tool(lambda: Place("Rome"))
    with record(agent_id, "trip", client=client):
        assert find("Rome") == untyped() == Place("Rome")
    assert "see load=" in caplog.text
    with replay(Run.load(agent_id, "trip", client)):
        assert find("Rome") == Place("Rome")
        assert untyped() == {"name": "Rome"}


class Table:
    """Compares element-wise, like data frames and arrays."""

    def __eq__(self, other):
        return self

    __hash__ = None

    def __bool__(self):
        raise ValueError("a table is neither true nor false")


def test_unencodable_values_do_not_break_the_application(client, agent_id):
    table, cyclic = Table(), []
    cyclic.append(cyclic)
    with record(agent_id, "trip", client=client):
        assert tool(lambda argument: table)(cyclic) is table
    (call,) = Run.load(agent_id, "trip", client).calls
    assert (call.request, call.response) == (
        {"arguments": {"argument": "<list>"}, "opaque": {"arguments.argument": "list"}},
        {"result": "<Table>"},
    )


def test_long_error_is_truncated_in_the_call_summary(client, agent_id):
    @tool
    def fail():
        raise ValueError("x" * 1_100_000)

    with pytest.raises(ValueError, match="xx"), record(agent_id, "trip", client=client):
        fail()
    run = Run.load(agent_id, "trip", client)
    assert len(str(run)) < 5000
    with pytest.raises(ValueError, match=r"x{1100000}"), replay(run):
        fail()


def test_a_large_result_is_one_record(client, agent_id):
    read = tool(lambda: "ü" * 1_200_000)
    with record(agent_id, "trip", client=client):
        text = read()
    row = client.get(agent_id, "runs/trip/responses/000001")
    assert row["result"] == text
    with replay(Run.load(agent_id, "trip", client)):
        assert read() == text


def test_two_processes_cannot_record_one_run(
    client, agent_id, travel_agent, caplog, monkeypatch, tmp_path
):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(writer.tempfile, "tempdir", None)
    with record(agent_id, "trip", client=client):
        travel_agent.work("Rome")
        Context().run(record(agent_id, "trip", client=client)(travel_agent.work), "Rome", "Paris")
        travel_agent.work("Oslo")
    assert "no longer being recorded" in caplog.text
    assert [call.info["asked"] for call in Run.load(agent_id, "trip", client).calls] == [
        '{"city": "Rome"}',
        '{"city": "Paris"}',
    ]
    (leftover,) = tmp_path.glob("statehouse-run-*.json")
    assert "Oslo" in leftover.read_text()


def test_no_response_is_lost_during_an_outage(
    fresh_cluster, caplog, monkeypatch, travel_agent, tmp_path
):
    monkeypatch.setattr(writer, "WAIT_TIMEOUT_S", 0.2)
    monkeypatch.setattr(writer, "RETRY_S", 0.05)
    caplog.set_level(logging.WARNING)
    cluster = fresh_cluster(nodes=1)
    with cluster.client(timeout=3) as client:
        with record("scout", "trip", client=client):
            travel_agent.work("Rome")
            cluster.kill(1)
            assert travel_agent.work("Paris", "Oslo") == [5, 4]
            assert "buffered in memory" in caplog.text
            cluster.restart(1)
        assert "recording has caught up" in caplog.text
        assert len(Run.load("scout", "trip", client).calls) == 3

        monkeypatch.setattr(writer, "END_TIMEOUT_S", 0.2)
        monkeypatch.setattr(writer.tempfile, "tempdir", str(tmp_path))
        with record("scout", "other", client=client):
            cluster.kill(1)
            travel_agent.work("Bern")
        (leftover,) = tmp_path.glob("statehouse-run-*.json")
        assert str(leftover) in caplog.text
        cluster.restart(1)
        recover(leftover, client)
        assert not leftover.exists()
        assert Run.load("scout", "other", client).info["state"] == "done"


@pytest.mark.parametrize("late_key", ["", "/calls/1"])
def test_commit_that_was_in_flight_does_not_disturb_recovery(
    client, agent_id, monkeypatch, tmp_path, late_key
):
    """A delayed commit writes an outdated value just before recovery writes its last row."""
    monkeypatch.setattr(writer, "END_TIMEOUT_S", 0)
    monkeypatch.setattr(writer.tempfile, "tempdir", str(tmp_path))
    running, done = ({"recorder": "r", "state": state} for state in ("running", "done"))
    abandoned = writer.RunWriter(client, agent_id, "trip", "run")
    abandoned.start({"": running}, "started")
    is_in_flight, may_arrive = Event(), Event()
    send, commit = abandoned._send, writer.RunWriter.commit

    def send_late(tx):
        if is_in_flight.is_set():
            raise UnavailableError("the outage continues")
        is_in_flight.set()
        may_arrive.wait(60)
        return send(tx)

    def commit_after_the_late_one(self, rows, reason):
        if "" in rows:
            may_arrive.set()
            late_commit.result(60)
        commit(self, rows, reason)

    monkeypatch.setattr(abandoned, "_send", send_late)
    late_commit = abandoned.write({late_key: running})
    assert is_in_flight.wait(60)
    abandoned.write({"/calls/1": done, "": done})
    abandoned.close()
    monkeypatch.setattr(writer.RunWriter, "commit", commit_after_the_late_one)
    recover(*tmp_path.glob("statehouse-run-*.json"), client)
    assert [record.value for record in client.scan_prefix(agent_id, "run")] == [done, done]


def test_a_client_closed_during_a_commit_is_not_waited_for(
    fresh_cluster, caplog, monkeypatch, travel_agent, tmp_path
):
    monkeypatch.setattr(writer, "WAIT_TIMEOUT_S", 0.2)
    monkeypatch.setattr(writer, "END_TIMEOUT_S", 15)
    monkeypatch.setattr(writer.tempfile, "tempdir", str(tmp_path))
    cluster = fresh_cluster(nodes=1)
    with cluster.client() as client, record("scout", "trip", client=client):
        cluster.node(1).signal(signal.SIGSTOP)
        travel_agent.work("Rome")
        client.close()
    cluster.node(1).signal(signal.SIGCONT)
    # Only the writer thread logs this, so it has ended and was not abandoned.
    assert "no longer being recorded" in caplog.text
    (leftover,) = tmp_path.glob("statehouse-run-*.json")
    with cluster.client() as client:
        recover(leftover, client)
        assert len(Run.load("scout", "trip", client).calls) == 1


def test_task_that_outlives_its_block(client, agent_id, travel_agent):
    """After a recording it runs normally; after a replay it is stopped."""

    async def main():
        finished = asyncio.Event()

        async def background():
            await finished.wait()
            return travel_agent.work("Oslo")

        async with record(agent_id, "trip", client=client):
            task_after_record = asyncio.create_task(background())
        async with replay(Run.load(agent_id, "trip", client)):
            task_after_replay = asyncio.create_task(background())
        finished.set()
        await asyncio.wait([task_after_record, task_after_replay])
        assert task_after_record.result() == [4]
        assert type(task_after_replay.exception()).__name__ == "Stop"

    asyncio.run(main())
    assert travel_agent.calls == ["Oslo"]


def test_a_block_may_end_in_another_context(client, agent_id, travel_agent):
    session = record(agent_id, "trip", client=client)
    context = copy_context()
    context.run(session.__enter__)
    context.run(travel_agent.work, "Rome")
    session.__exit__(None, None, None)
    context.run(travel_agent.work, "Oslo")
    assert len(Run.load(agent_id, "trip", client).calls) == 1


def test_prices_are_corrected_afterwards(client, agent_id):
    row = {"kind": "model", "name": "m", "state": "done", "line": 0, "cost": 1.0}
    row |= {"asked_at": "2026-01-01T00:00:00+00:00", "tokens": {"input": 10, "output": 5}}
    with record(agent_id, "trip", client=client):
        pass
    client.put(agent_id, "runs/trip/calls/000001", row)
    client.put(agent_id, "runs/trip/requests/000001", {"target": "t", "body": {}})
    client.put(agent_id, "runs/trip/responses/000001", {"status": 200, "body": {}})
    run = Run.load(agent_id, "trip", client)
    assert run.cost() == 1.0
    assert run.cost({"m": {"input": 1}}) is None
    corrected = run.reprice({"m": {"input": 1e5, "output": 2e5}}, client)
    assert (corrected.cost(), corrected.info["cost"]) == (2.0, 2.0)
    with pytest.raises(ConflictError):
        run.reprice({}, client)


def test_missing_run_and_other_formats_are_rejected(client, agent_id, tmp_path):
    with pytest.raises(NotFoundError, match="trip"):
        Run.load(agent_id, "trip", client)
    for version, message in ((99, "newer release"), (1, "unreleased development format")):
        run = {"agent_id": "a", "run_id": "r", "rows": {"": {"format": version}}}
        (tmp_path / "run.json").write_text(json.dumps(run))
        with pytest.raises(InvalidRequestError, match=message):
            Run.read(tmp_path / "run.json")


def test_redacted_arguments_are_distinguished(client, agent_id, travel_agent):
    options = {"redact": lambda text: "<city>" if text in ("Rome", "Paris") else text}
    with pytest.raises(ZeroDivisionError), record(agent_id, "trip", client=client, **options):
        travel_agent.work("Rome")[0] / 0
    run = Run.load(agent_id, "trip", client)
    with pytest.raises(DivergenceError, match=r"redacted\.arguments\.city"), replay(run, **options):
        travel_agent.work("Paris")
    with replay(run, **options):
        assert travel_agent.work("<city>") == [4]  # As if it had come from a recorded response.
    with record(agent_id, "trip", client=client, **options):
        assert travel_agent.work("Paris", "Rome") == [5, 4]
    assert travel_agent.calls == ["Rome", "Paris"]


def test_resumed_run_does_not_serve_a_result_that_was_not_stored(client, agent_id):
    connect = tool(lambda: TravelAgent())
    with pytest.raises(KeyError), record(agent_id, "trip", client=client):
        vars(connect())["crash"]
    with record(agent_id, "trip", client=client):
        assert isinstance(connect(), TravelAgent)


def test_merge_revert_and_partial_rollback_are_rejected(client, agent_id, travel_agent):
    start = client.put(agent_id, "runs/mine", 1)
    with record(agent_id, "trip", client=client):
        travel_agent.work("Rome", "Paris")
    run = Run.load(agent_id, "trip", client)
    # This fork changes no call, only the totals.
    with fork(run, 2, f"{agent_id}-b", client=client):
        pass
    responded_at = client.get_state(agent_id, "runs/trip/responses/000001").commit_ts
    for operation in (
        lambda: client.merge(f"{agent_id}-b", agent_id, strategy="source"),
        lambda: client.revert(agent_id, responded_at),
        lambda: client.rollback(agent_id, start, prefix="runs/trip/requests/"),
    ):
        with pytest.raises(ManagedKeyError, match="recorded run"):
            operation()
    assert Run.load(agent_id, "trip", client) == run
    client.revert(agent_id, start)


def test_rollback_restores_the_run_and_forks_use_the_new_calls(client, agent_id, travel_agent):
    start = client.put(agent_id, "plan", "first")
    with record(agent_id, "trip", client=client):
        travel_agent.work("Rome")
    first = Run.load(agent_id, "trip", client)
    client.rollback(agent_id, start)
    client.put(agent_id, "plan", "second")
    with record(agent_id, "trip", client=client):
        travel_agent.work("Oslo", "Bern")
    with fork(Run.load(agent_id, "trip", client), 1, f"{agent_id}-b", client=client) as forked:
        assert client.get(forked.agent_id, "plan") == "second"
    client.rollback(agent_id, first.commit_ts)
    restored = Run.load(agent_id, "trip", client)
    assert (restored.info, restored.calls) == (first.info, first.calls)


def test_new_run_does_not_adopt_the_calls_of_a_half_erased_one(client, agent_id, travel_agent):
    with record(agent_id, "trip", client=client):
        travel_agent.work("Rome")
    client.erase(agent_id, key="runs/trip", timeout=0)
    with pytest.raises(NotFoundError, match="erase the prefix"):
        record(agent_id, "trip", client=client).__enter__()


def test_erasing_a_run_reports_its_forks_or_erases_them_too(client, agent_id, travel_agent):
    with record(agent_id, "trip", client=client):
        travel_agent.work("Rome", "Paris")
    with fork(Run.load(agent_id, "trip", client), 2, f"{agent_id}-b", client=client):
        travel_agent.work("Rome", "Paris")
    erased = client.erase(agent_id, prefix="runs/trip/", timeout=0)
    assert [copy.agent for copy in erased.remaining] == [f"{agent_id}-b"]
    client.erase(agent_id, prefix="runs/trip/", forks=True, timeout=0)
    client.erase(agent_id, key="runs/trip", forks=True, timeout=0)
    for agent in (agent_id, f"{agent_id}-b"):
        history = str(list(client.replay(agent)))
        assert "Rome" not in history
        assert "Paris" not in history
        assert Run.find(agent, "trip", client) is None


def test_return_annotation_rebuilds_the_result(client, agent_id, caplog):
    @tool
    def find(name: NotImported) -> list[Place]:  # noqa: F821
        return [Place(name)]

    @tool
    def misannotated() -> int:
        return Place("Oslo")

    with record(agent_id, "trip", client=client):
        find("Rome")
        assert not caplog.text
        misannotated()
    with replay(Run.load(agent_id, "trip", client)):
        assert find("Rome") == [Place("Rome")]
        assert misannotated() == {"name": "Oslo"}


def test_registered_type_is_compared_as_an_argument_and_rebuilt_as_a_result(client, agent_id):
    register_type(Namespace, encode=vars, decode=lambda fields: Namespace(**fields))

    @tool
    def echo(place) -> Namespace:
        return place

    with record(agent_id, "trip", client=client):
        echo(Namespace(name="Rome"))
    run = Run.load(agent_id, "trip", client)
    with replay(run):
        assert echo(Namespace(name="Rome")) == Namespace(name="Rome")
    with pytest.raises(DivergenceError, match="Oslo"), replay(run):
        echo(Namespace(name="Oslo"))
