"""Starts the servers that a section compares. They run until the section ends."""

import shutil
from collections.abc import Collection, Mapping
from datetime import UTC, datetime
from pathlib import Path
from uuid import uuid4

from scripts.bench.run import PEERS, Run, log
from scripts.bench.servers import etcd, postgresql
from scripts.bench.servers.base import NODES, Server, copy_directory
from scripts.bench.servers.network import HOST
from scripts.bench.servers.statehouse import StatehouseCluster

ETCD_3_4 = "etcd 3.4"
"""The column to which the targets refer."""
POSTGRESQL = "PostgreSQL"


def start_statehouse(
    run: Run,
    *,
    tls: bool = False,
    distant: bool = False,
    copy_of: Path | None = None,
    variables: Mapping[str, str] | None = None,
) -> StatehouseCluster:
    """Start three nodes, with new data or a copy of saved data."""
    cluster = StatehouseCluster(*_directories(run, tls, copy_of), distant=distant)
    cluster.variables = variables or {}
    return run.enter(cluster)


def start_peers(
    run: Run,
    peers: Collection[str] = PEERS,
    *,
    tls: bool = False,
    distant: bool = False,
    copy_of: Path | None = None,
    variables: Mapping[str, str] | None = None,
) -> dict[str, Server]:
    """Start the peers that are installed and selected. Returns them by column name.

    Only PostgreSQL can be `distant`, get environment `variables`, or start from saved data.
    """
    servers = {}
    for peer in (peer for peer in peers if peer in run.options.peers):
        if peer == "etcd-newer":
            program, advice = run.options.etcd_newer, "name its program with --etcd-newer"
        elif peer == "etcd":
            program, advice = shutil.which("etcd"), "install etcd-server"
        else:
            program, advice = postgresql.find_program(), "install postgresql"
        if not program:
            log(f"skipping {peer}: {advice}")
        elif peer.startswith("etcd"):
            version = etcd.version(program)
            name = f"etcd {version.rpartition('.')[0]}"
            run.versions[name] = version
            servers[name] = run.enter(etcd.EtcdCluster(*_directories(run, tls), program))
        else:
            standbys = peer == "postgresql-quorum"
            run.versions[POSTGRESQL] = postgresql.version(program)
            server = postgresql.PostgresqlServer(
                *_directories(run, tls, copy_of), program, standbys=standbys, distant=distant
            )
            server.variables = variables or {}
            servers[f"{POSTGRESQL} with standbys" if standbys else POSTGRESQL] = run.enter(server)
    return servers


def _directories(run: Run, tls: bool, copy_of: Path | None = None) -> tuple[Path, Path | None]:
    """Return the name of a new data directory, and a directory of new certificates."""
    directory = run.directory / uuid4().hex[:8]
    if copy_of is not None:
        copy_directory(copy_of, directory)
    if not tls:
        return directory, None
    from statehouse._shared.ca import CertificateAuthority  # Needs the `cryptography` extra.

    certificates = directory.with_suffix(".certificates")
    hosts = {f"n{number}": [HOST] for number in range(NODES)}
    CertificateAuthority.create(certificates, hosts, 1, datetime.now(UTC), 90)
    return directory, certificates
