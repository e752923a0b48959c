"""The work between two pauses does not grow with the stored data (guarantee G10).

Every scenario runs on every history, at two sizes. The node's budgets are scaled down, so that the
smaller size already exceeds them.
"""

import asyncio
from fnmatch import fnmatchcase

import pytest
from statehouse_proto.services import methods
from statehouse_proto.v2 import state_pb2

from tests.bounded_work import histories
from tests.bounded_work.meter import Meter, set_constant
from tests.bounded_work.scenarios import Scenarios
from tests.helpers.served_node import SERVICES, serving

SMALL, LARGE = 64, 256
GROWTH_MAX = (LARGE - SMALL) // 2
"""Half a row for each added item. Binary searches, and where a step happens to end, cost less."""

BUDGETS = {
    "YIELD_AFTER_ROWS": 8,
    "YIELD_AFTER_BYTES": 4096,
    "RANGE_BYTES_MAX": 16_384,
    "APPEND_COLLISIONS_MAX": 16,
    "STEP_BYTES_MAX": 4096,
    "TRIMMED_OPERATIONS_MAX": 8,
    "TRIMMED_PINS_MAX": 8,
    "TRIM_RESULT_EXPIRY_ENTRIES_MAX": 16,
    "ERASURE_ROWS_MAX": 16,
    "FORK_TTL_ROWS_MAX": 16,
    "EXPIRATIONS_MAX": 16,
    "SMALL_AGENT_WRITES_MAX": 48,
    "_ROWS_PER_PAUSE": 16,
    "_LEASE_LOAD_BATCH": 16,
    "_LATER_EVENTS_MAX": 16,
    "_PREFIX_VERSIONS_MAX": 16,
    "_SHORT_RANGE_COMMITS": 16,
    "_AGENTS_PER_YIELD": 16,
    "_BYTES_PER_ITERATOR": 4096,
    "_BATCH_ROWS_MAX": 8,
    "_LARGE_TABLE_BATCH_ROWS": 2,
    "_KEYS_PER_BATCH": 8,
    "_PAGE_ROWS": 8,
    "_PAGE_PATHS": 8,
    "_BYTES_PER_PAUSE": 4096,
    "_REPLY_S": 3600,  # No skim ends early because the machine is slow.
    "_BYTES_MAX": 8192,  # What a replay reads ahead.
}

VERIFICATION = ["history.Verify*", "AgentVerifier.run"]
EXCEPTIONS = {
    histories.forks: ["history.Lineage"],
    histories.removed_forks: ["history.Lineage"],
    histories.cursors: ["RetentionWorker.run*", "history.PreviewRule"],
    histories.deleted_rules: [*VERIFICATION, "state.Scan verified"],
    histories.namespaces: ["history.Verify*"],
    histories.open_uploads: ["close_idle_uploads", "change.erasure"],
    # These seek a fixed number of keys, or those of one commit, whatever the size of their values.
    histories.large_values_deleted_together: [
        "history.PreviewRule",
        "state.Scan * the fork",
        "state.ReadMany skim * the fork",
        "state.ReadMany skim early *",
        "state.Scan * across agents*",
    ],
    # The stored results of that level have not expired yet.
    histories.pins_of_an_earlier_level: ["state.Commit out of order"],
    histories.users: ["access.ListAccess", "access.CheckAccess", "change.role"],
    histories.erasures_of_one_agent: [
        *VERIFICATION,
        "* the fork",
        # These read the fork among other agents.
        "state.ListAgents live",
        "state.Scan * across agents*",
        "state.FindText*",
        "state.ListAttributeHistory*",
        "history.RecentAgents*",
    ],
    histories.reuses_of_one_name: [
        "state.ListAttributeHistory*",
        "state.FindMemories by address",
        "history.PreviewErasure*",
        "RetentionWorker.run after the removal",
    ],
}
"""By history, the scenarios whose work does grow. G10 states each of these exceptions."""

NOT_MEASURED = {
    # These read no rows.
    *("cluster.Initialize", "cluster.AddMember", "cluster.UpdateMember", "cluster.RemoveMember"),
    *("cluster.TransferLeadership", "cluster.CommitNoOp", "cluster.RecordBackup"),
    *("cluster.RecordErasureExport", "v1.Health", "v1.Version", "v1.Abort"),
    *("run", "SlowCallbackLog.run", "Scrubber.avoid_leading"),  # `run` is the watchdog.
    # These work on files, in other threads.
    *("cluster.CopyState", "Scrubber.run", "SpaceReclaimer.run", "merge_small_files"),
    *("ErasureWorker.clear_disk", "PurgeWorker.run"),
    # It reads one row for each cursor that blocks retention, in another thread.
    "BlockingCursors.run",
    # It carries the calls of other methods.
    "state.Exchange",
    # Only events have these. The expiry worker and `change.update_attributes` cause them.
    *("ACTION_EXPIRE", "ACTION_UPDATE_ATTRIBUTES", "change.attributes"),
}


@pytest.fixture(autouse=True)
def small_budgets(monkeypatch):
    for name, value in BUDGETS.items():
        set_constant(monkeypatch, name, value)


def measure(directory, write_middle, size):
    """Return the work of each scenario, and the names of the node's background jobs."""
    jobs, meter, history = {}, Meter(), histories.History(store=None)

    def hold_back(job, _on_error):
        jobs[job.__qualname__] = job
        return asyncio.create_task(asyncio.sleep(0))

    async def run():
        async with serving(directory, now_us=lambda: history.now_us + 1) as served:
            history.store = served.files.store
            history.write_all(write_middle, size)
            served.consensus.index = history.store.position().index
            scenarios = Scenarios(served, history, size, jobs, meter)
            await scenarios.run()
            return scenarios.work

    with pytest.MonkeyPatch.context() as patch:
        set_constant(patch, "start_work", hold_back)
        meter.install(patch)  # Before the store opens: it keeps bound methods of its database.
        try:
            return asyncio.run(run()), set(jobs)
        finally:
            for job in jobs.values():
                job.close()


QUICK = (
    histories.deleted_labels,
    histories.removed_forks,
    histories.replaced_versions,
)


@pytest.mark.parametrize(
    "write_middle",
    [
        pytest.param(each, marks=() if each in QUICK else pytest.mark.slow)
        for each in histories.HISTORIES
    ],
)
def test_work_between_pauses_does_not_grow(tmp_path, write_middle):
    small, _ = measure(tmp_path / "small", write_middle, SMALL)
    large, _ = measure(tmp_path / "large", write_middle, LARGE)
    growing = {name for name in small if large[name] - small[name] > GROWTH_MAX}

    unexpected = set(growing)
    for pattern in EXCEPTIONS.get(write_middle, ()):
        excepted = {name for name in growing if fnmatchcase(name, pattern)}
        assert excepted, f"{pattern} no longer grows: remove the exception, also from G10"
        unexpected -= excepted
    assert not unexpected, "; ".join(
        f"{name}: {small[name]} -> {large[name]}" for name in sorted(unexpected)
    )


def test_every_method_operation_precondition_and_job_has_a_scenario(tmp_path):
    work, jobs = measure(tmp_path, histories.keys, 1)
    changes = state_pb2.SystemChange.DESCRIPTOR.oneofs_by_name["kind"].fields
    conditions = state_pb2.Precondition.DESCRIPTOR.oneofs_by_name["expected"].fields
    # The method table must declare exactly the methods of these services.
    required = {
        *[f"{name}.{method}" for name, service in SERVICES.items() for method in methods(service)],
        *state_pb2.Action.keys(),
        *[f"change.{field.name}" for field in changes],
        *[f"precondition.{field.name}" for field in conditions],
        *jobs,
    }
    assert required - {name.split()[0] for name in work} == NOT_MEASURED
