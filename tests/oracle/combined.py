"""Uses all features together on a real node, through the public SDK, and compares with the oracle.

    python -m tests.oracle.combined --seeds 100 --start 5000 --jobs 2

A seed is three days of random steps. Between days the node is killed, and often replaced by a
restored backup. It starts with its clock 25 hours later, so that values expire and retention trims.
At the end its files are searched for erased values. A seed always gives the same steps.
"""

import argparse
import contextlib
import io
import shutil
import signal
import sys
import tempfile
import traceback
from collections import Counter
from concurrent.futures import ProcessPoolExecutor, as_completed
from copy import deepcopy
from datetime import UTC, datetime
from itertools import chain
from multiprocessing import get_context
from pathlib import Path
from random import Random

from statehouse._shared.backup import erasure_log
from statehouse._shared.ca import CertificateAuthority
from statehouse.cli.main import run as statehousectl
from statehouse.models import Grant
from statehouse_server.core import system_records

from statehouse import Statehouse
from tests.helpers.background import wait_for_background_work
from tests.helpers.shifted_node import ShiftedNode
from tests.helpers.waiting import eventually
from tests.oracle.combined_checks import (
    TEXT,
    check,
    check_still_erased,
    require,
    texts_in_files,
    texts_of,
)
from tests.oracle.combined_steps import AGENTS, Steps

DAYS, STEPS_PER_DAY = 3, 60
TIMEOUT_S = 600
DOWNTIME_S = 25 * 3600
RECOVERIES = (
    "restart",
    "restore",
    "restore an earlier backup",
    "restore a point",
    "trim, restore a point",
)


class Scenario:
    """One seed's run: simulated days of steps, with a restart or restore between days."""

    def __init__(self, seed, directory):
        certs_dir = directory / "secure"
        CertificateAuthority.create(certs_dir, {"n1": ["127.0.0.1"]}, 1, datetime.now(UTC), 90)
        flags = "--certs-dir", certs_dir / "n1", "--client-auth", "tokens", "--log-level", "debug"
        self.node = ShiftedNode(directory, *flags)
        self.steps = Steps(Random(seed), self.node)
        self.admin_file, self.limited_file = certs_dir / "admin.toml", certs_dir / "limited.toml"
        self.clients = contextlib.ExitStack()

    def run(self):
        steps = self.steps
        with self.node, self.clients:
            self.node.start()
            self.add_user()
            for _ in range(DAYS - 1):
                recovery = steps.random.choice(RECOVERIES)
                self.recover(recovery, self.run_day(recovery))
                steps.read_everything()
            self.run_day("")
            steps.read_everything()
            self.search_files()

    def connect(self, credentials):
        return self.clients.enter_context(Statehouse(self.node.url, credentials=credentials))

    def add_user(self):
        admin = self.steps.admin = self.connect(self.admin_file)
        admin.auth.set_role("tenant", [Grant.on("default/b*", "read", "write", "erase")])
        admin.auth.set_user("limited", ["tenant"])
        self.limited_file.write_text(
            admin.auth.export_credentials(admin.auth.create_token("limited"))
        )
        self.steps.limited = self.connect(self.limited_file)
        self.steps.adopt()  # Apply these commits to the oracle.

    def run_day(self, recovery):
        """Runs one day's steps; returns a mid-day copy of the oracle, for the next restore."""
        steps = self.steps
        for _ in range(STEPS_PER_DAY * 3 // 4):
            steps.step()
        earlier_model = deepcopy(steps.model)
        if recovery == "restore an earlier backup":
            self.back_up()
        # Restores across erasures are tested in tests/unit/recovery/test_erasures.py.
        steps.may_erase = "a point" not in recovery
        for _ in range(STEPS_PER_DAY // 4):
            steps.step()
        steps.may_erase = True
        return earlier_model

    def back_up(self):
        backup = self.node.directory / "backup"
        backup.unlink(missing_ok=True)
        self.steps.log("backup")
        arguments = "--url", self.node.url, "--credentials", self.admin_file, "backup", backup
        output = io.StringIO()
        with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
            code = statehousectl(list(map(str, arguments)))
        require(code == 0, f"the backup failed: {output.getvalue()}")

    def recover(self, recovery, earlier_model):
        steps, latest_model = self.steps, self.steps.model
        steps.log("recovery:", recovery)
        steps.counts[recovery] += 1
        if recovery == "trim, restore a point":
            self.stop()
            self.start()
        if recovery not in ("restart", "restore an earlier backup"):
            self.back_up()
        if recovery == "restore an earlier backup":
            export = steps.admin.cluster.export_erasures()
            erasure_log.append(self.node.directory / "erasures", export, warn=print)
        self.stop()
        if recovery == "restart":
            self.start()
        elif recovery == "restore":
            self.restore("--no-erasures")
            self.start(is_restored=True)
        elif recovery == "restore an earlier backup":
            self.restore("--erased", "erasures")
            self.roll_back_model(earlier_model)
            # A day later, retention could trim the repeated erasures before the oracle reads them.
            self.node.clock_offset_s -= DOWNTIME_S
            self.start(is_restored=True, repeats_erasures=True, is_next_day=False)
            check_still_erased(earlier_model, latest_model)
            self.stop()
            self.start()
        else:
            self.start(is_restored=self.restore_point(earlier_model))

    def stop(self):
        """Kills the node, and advances the clock of its next start by a day."""
        self.clients.close()
        self.steps.leases.clear()
        self.node.kill()
        self.node.clock_offset_s += DOWNTIME_S

    def restore(self, *options):
        try:
            self.node.restore("backup", f"data-{self.node.clock_offset_s}", *options)
        except RuntimeError as error:
            # With an erasure log, a backup that has outlived a retention rule is restored, but
            # the command fails so that the operator repeats later requests.
            if "--erased" not in options or "older than these retention rules" not in str(error):
                raise
        self.node.clock_offset_s += DOWNTIME_S  # The restore restarted the TTLs.

    def restore_point(self, earlier_model):
        """Returns False if the point was correctly rejected; the old data directory is kept."""
        point, data = earlier_model.commit_ts, self.node.data
        self.steps.log("restore --at", point)
        try:
            self.restore("--no-erasures", "--at", point)
        except RuntimeError as error:
            is_trimmed = any(point < end for end in self.steps.model.trimmable.values())
            if not (is_trimmed and "a retention rule" in str(error)):
                raise
            self.steps.counts["restore rejected as trimmed"] += 1
            self.node.data = data
            return False
        earlier_model.highest_undone = self.steps.model.highest_version()
        self.roll_back_model(earlier_model)
        return True

    def roll_back_model(self, earlier):
        trimmable = self.steps.model.trimmable.items()
        earlier.trimmable |= {
            version: end for version, end in trimmable if end <= earlier.commit_ts
        }
        if earlier.day < self.steps.model.day:
            earlier.day, earlier.aged_through = self.steps.model.day, earlier.commit_ts
        self.steps.model = earlier

    def start(self, *, is_restored=False, repeats_erasures=False, is_next_day=True):
        """Starts the node, and checks the commits made by expiry and by the restore."""
        steps, model = self.steps, self.steps.model
        self.node.start()
        steps.admin, steps.limited = self.connect(self.admin_file), self.connect(self.limited_file)
        expiring_keys = [
            (agent, key)
            for agent in AGENTS
            for key in model.state(agent)
            if is_next_day and model.has_ttl(agent, key)
        ]
        leases = {
            (agent, system_records.LEASE + name) for agent in AGENTS for name in model.leases(agent)
        }
        steps.log("start; values that expire:", expiring_keys)
        eventually(lambda: not any(steps.admin.get_state(*name).exists for name in expiring_keys))
        eventually(lambda: not (is_restored and steps.admin.leases.list()))
        # The commits of a restore are a day old too. They precede the expiry of values.
        new_events = steps.admin.replay(start_ts=model.commit_ts + 1, everything=True)
        first_writes = [event.operations[0] for event in new_events]
        by_restore = sum(write.system_change is not None for write in first_writes)
        model.horizon = model.commit_ts + by_restore * (is_restored and is_next_day)
        for operation in steps.adopt():
            name = operation.agent_id, operation.key
            is_expiry = not operation.kind and name in expiring_keys
            # A restore revokes all leases, and records later retention rules that trimmed history.
            is_reset = not operation.kind and (name in leases or name[0] == system_records.RULES)
            is_erasure = operation.key in (system_records.ERASED, system_records.REMOVED)
            is_logged = is_erasure or name[0] == system_records.RULES
            require(
                is_expiry or (is_restored and is_reset) or (repeats_erasures and is_logged),
                f"unexpected {operation}",
            )
        if is_next_day:
            model.day, model.aged_through = model.day + 1, model.commit_ts
        steps.counts["expired"] += len(expiring_keys)
        if model.rules():
            steps.wait_for_retention()

    def search_files(self):
        model, admin = self.steps.model, self.steps.admin
        wait_for_background_work(admin, purged=True)
        erased = set(TEXT.findall(repr(model.written))) - texts_of(model.versions)
        live = texts_of(chain.from_iterable(map(model.records, AGENTS)))
        erased |= {text.swapcase() for text in erased}  # Their attachments.
        erased |= self.steps.notes.check(admin)
        data, resent = self.node.directory / self.node.data, self.steps.sent_after_erasure
        present = texts_in_files(data, (erased - resent) | live)
        present |= texts_in_files(data, resent, skipped=data / "journal")
        check("erased values in the node's files", present - live, set())
        check("live values that the search does not find", live - present, set())
        self.steps.counts["erased values searched for"] += len(erased)


def run_seed(seed, directory):
    """Returns the steps of the seed, and how often each kind succeeded or was rejected.

    Raises:
        AssertionError: The node differs from the oracle. The message has the seed and the steps.
    """
    scenario = Scenario(seed, directory)
    try:
        scenario.run()
    except Exception as error:
        raise AssertionError(
            "\n".join([*scenario.steps.trace, f"VIOLATION in seed {seed}: {error!r:.200}"])
            + f"\n{error}\nreproduce: python -m tests.oracle.combined --start {seed}"
            + f"\nthe node's data and log: {directory}"
        ) from error
    return scenario.steps.trace, scenario.steps.counts


def _time_out(*_):
    raise AssertionError(f"the seed has not finished after {TIMEOUT_S} s")


def _run_in_worker(seed, verbose):
    signal.signal(signal.SIGALRM, _time_out)
    signal.alarm(TIMEOUT_S)
    directory = Path(tempfile.mkdtemp(prefix=f"combined-{seed}-"))
    try:
        trace, counts = run_seed(seed, directory)
    except AssertionError:
        return Counter(failed=1), traceback.format_exc()
    finally:
        signal.alarm(0)
    shutil.rmtree(directory)
    return counts + Counter(passed=1), "\n".join(
        [*(trace if verbose else ()), f"seed {seed} passed"]
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", type=int, default=1, help="number of seeds to run")
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    parser.add_argument("--jobs", type=int, default=1, help="number of worker processes")
    parser.add_argument("--verbose", action="store_true", help="print the steps of every seed")
    arguments = parser.parse_args()
    seeds, total = range(arguments.start, arguments.start + arguments.seeds), Counter()
    with ProcessPoolExecutor(arguments.jobs, get_context("spawn")) as workers:
        runs = [workers.submit(_run_in_worker, seed, arguments.verbose) for seed in seeds]
        for run in as_completed(runs):
            counts, report = run.result()
            total += counts
            print(report, flush=True)
    passed, failed = total.pop("passed", 0), total.pop("failed", 0)
    print(", ".join(f"{name}: {count}" for name, count in sorted(total.items())))
    print(f"{passed} seeds passed, {failed} failed")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
