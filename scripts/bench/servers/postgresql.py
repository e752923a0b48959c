"""A PostgreSQL server with lz4 compression, alone or with two quorum-synchronous standbys."""

import os
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Any, Final

from scripts.bench.servers.base import NODES, Server
from scripts.bench.servers.network import HOST

DEBIAN_DIRECTORY: Final = Path("/usr/lib/postgresql")
OWNER: Final = "postgres"
"""PostgreSQL refuses to run as root."""
QUORUM_STANDBYS: Final = "select count(*) from pg_stat_replication where sync_state = 'quorum'"


def find_program() -> str | None:
    """Return the server on the PATH, or else the newest one from Debian's packages."""
    installed = DEBIAN_DIRECTORY.glob("*/bin/postgres")
    newest = max(installed, key=lambda path: float(path.parents[1].name), default=None)
    return shutil.which("postgres") or (newest and str(newest))


def version(program: str) -> str:
    """Return a version such as 15.18."""
    return subprocess.check_output([program, "--version"], text=True).split()[2]


class PostgresqlServer(Server):
    """See base.Server. With `standbys`, a commit waits until one of the two has synced it."""

    stop_signal = signal.SIGQUIT  # Unlike SIGKILL, this also ends its child processes.

    def __init__(
        self,
        directory: Path,
        certificates: Path | None,
        program: str,
        *,
        standbys: bool,
        distant: bool = False,
    ) -> None:
        super().__init__(directory, certificates, distant=distant)
        self._programs = Path(program).resolve().parent
        self._has_standbys = standbys
        self._ports, _ = self._take_ports()
        self._exposed_ports.append(self._ports[0])
        self._identity = {"user": OWNER, "group": OWNER} if os.geteuid() == 0 else {}
        tls = f"sslmode=verify-full sslrootcert={directory}/ca.crt" if certificates else ""
        self.address = f"host={self._host} port={self._ports[0]} user=bench dbname=postgres {tls}"

    def leader_pid(self) -> int:
        return self._processes[0].pid

    def endpoint(self) -> dict[str, Any]:
        return {"system": "postgresql", "address": self.address}

    def query(self, statements: str) -> str:
        """Run SQL on the primary, and return its output."""
        return self._run("psql", "-XAtq", "-v", "ON_ERROR_STOP=1", "-c", statements, self.address)

    def start(self) -> None:
        # The default, pglz, makes long conversations markedly slower.
        settings = ["default_toast_compression=lz4"]
        if self._has_standbys:
            settings += ["synchronous_standby_names=ANY 1 (n1, n2)"]
        if self.certificates:
            settings += ["ssl=on", "ssl_cert_file=../node.crt", "ssl_key_file=../node.key"]
        is_new = not (self.directory / "n0").exists()
        if is_new:
            self._create_primary()
        self._processes.clear()  # Or the wait would find the standbys of an earlier start dead.
        self._start_node(0, settings)
        self._wait_for(self._accepts_connections)
        if self._has_standbys:
            for number in range(1, NODES):
                if is_new:
                    self._create_standby(number)
                self._start_node(number, [])
            self._wait_for(lambda: int(self.query(QUORUM_STANDBYS)) == NODES - 1)
        if is_new:
            self._create_tables()

    def _create_primary(self) -> None:
        if self.certificates:
            shutil.copytree(self.certificates / "n0", self.directory, dirs_exist_ok=True)
        if self._identity:
            for path in (self.directory, *self.directory.iterdir()):
                shutil.chown(path, **self._identity)
        self._run("initdb", "-D", "n0", "-U", "bench", "--auth=trust", "-E", "UTF8", "--locale=C")

    def _create_standby(self, number: int) -> None:
        source = f"{self.address} application_name=n{number}"
        self._run("pg_basebackup", "-d", source, "-D", f"n{number}", "-R", "-c", "fast")

    def _create_tables(self) -> None:
        # The other sections run without these libraries.
        from langgraph.checkpoint.postgres import PostgresSaver
        from langgraph.store.postgres import PostgresStore

        from scripts.bench.clients.postgresql import TABLES

        self.query(TABLES)
        for component in (PostgresSaver, PostgresStore):
            with component.from_conn_string(self.address) as instance:
                instance.setup()

    def _start_node(self, number: int, settings: list[str]) -> None:
        command = [self._programs / "postgres", "-D", f"n{number}", "-k", ""]
        command += ["-h", HOST, "-p", self._ports[number], *(f"--{line}" for line in settings)]
        self._spawn(number, command, **self._identity)

    def _accepts_connections(self) -> bool:
        command = [self._programs / "pg_isready", "-q", "-d", self.address]
        return subprocess.call(command) == 0

    def _run(self, program: str, *arguments: str) -> str:
        command = [self._programs / program, *arguments]
        return subprocess.check_output(
            command, cwd=self.directory, env=self._environment(), text=True, **self._identity
        )
