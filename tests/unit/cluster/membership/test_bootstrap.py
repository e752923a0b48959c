import socket
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from random import Random

import pytest
from statehouse_cluster.disk.identity import DataDirectory, Identity
from statehouse_cluster.interfaces import Member, MembershipRejectedError
from statehouse_cluster.membership.bootstrap import (
    BootstrapStoppedError,
    InitRequests,
    bootstrap_cluster,
)
from statehouse_cluster.membership.bootstrap_rules import BootstrapError, cluster_id_of
from statehouse_cluster.network.handshake import Hello, HelloReply, check_hello
from statehouse_cluster.network.incoming import open_listener
from statehouse_cluster.network.links import PeerLinks
from statehouse_cluster.network.poller import Poller
from statehouse_cluster.network.probe import probe

from tests.helpers.waiting import TIMEOUT_S, eventually


class Crash(BaseException):
    """Simulates a crash of a bootstrapping node around one of its identity writes."""


class ServingNode:
    """A bootstrapped node that answers probes, as the Raft thread would."""

    def __init__(self, identity, listener):
        self._identity = identity
        self._stop = threading.Event()
        self._listener = listener
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def _serve(self):
        me = Hello("raft", self._identity.name, self._identity.uuid, "", "", "")
        poller = Poller()
        links = PeerLinks(me, poller, time.monotonic, Random(1), self, lambda line: None)
        links.serve(self._listener)
        while not self._stop.is_set():
            poller.poll(0.01)
            links.tick()
        links.close()
        poller.close()

    def admit(self, hello):
        identity = self._identity
        me = HelloReply(
            *(True, "", "", identity.name, identity.uuid, identity.cluster_id, "", ""),
            state="member",
            members=identity.initial_members,
        )
        return check_hello(hello, me, identity.initial_members)

    def close(self):
        self._stop.set()
        self._thread.join()


class RepeatedRequests(InitRequests):
    """An operator who keeps asking the node to initialize the cluster."""

    def take(self):
        return [Future()]


class InitialMembers:
    """Nodes with a data directory and a listener each, which bootstrap on threads."""

    def __init__(self, root, names):
        self.root = root
        self.listeners = {name: open_listener("127.0.0.1", 0) for name in names}
        # The initial member list: peer addresses by node name.
        self.listed = {
            name: f"127.0.0.1:{listener.getsockname()[1]}"
            for name, listener in self.listeners.items()
        }
        self.directories = {}
        self.serving = []
        self.stop = threading.Event()
        self.reports = []
        self.pool = ThreadPoolExecutor(8)
        self.levels = {}

    def start(self, name, *, listed=None, crash_at=None, client="c", timeout_s=TIMEOUT_S):
        return self.pool.submit(self._run, name, listed or self.listed, crash_at, client, timeout_s)

    def _run(self, name, listed, crash_at, client, timeout_s):
        directory = DataDirectory.open(self.root / name)
        try:
            if crash_at is not None:
                crash(directory, *crash_at)
            identity = bootstrap_cluster(
                directory,
                directory.identify(name),
                listed,
                self.listeners[name],
                client_address=client,
                stop=self.stop,
                report=self.reports.append,
                level=self.levels.get(name, 1),
                requests=RepeatedRequests() if name == "n1" else None,
                timeout_s=timeout_s,
            )
        finally:
            directory.close()
        self.serving.append(ServingNode(identity, self.listeners[name]))
        return identity

    def wipe(self, name):
        for part in (self.root / name).iterdir():
            if part.is_dir():
                part.rmdir()
            else:
                part.unlink()

    def close(self):
        self.stop.set()
        self.pool.shutdown()
        for node in self.serving:
            node.close()
        for listener in self.listeners.values():
            listener.close()


def crash(directory, step, when):
    """Crash the node at identity write number `step`, "before" or "after" it is durable."""
    store, stores = directory.store, []

    def store_or_crash(identity):
        stores.append(identity)
        if len(stores) == step and when == "before":
            raise Crash
        store(identity)
        if len(stores) == step:
            raise Crash

    directory.store = store_or_crash


@pytest.fixture
def make_nodes(tmp_path):
    created = []

    def make(names=("n1", "n2", "n3")):
        created.append(InitialMembers(tmp_path, names))
        return created[-1]

    yield make
    for nodes in created:
        nodes.close()


def result(future):
    return future.result(TIMEOUT_S)


def test_three_nodes_agree_on_cluster_id_and_configuration(make_nodes):
    nodes = make_nodes()
    futures = [nodes.start(name, client=f"client-{name}") for name in nodes.listed]
    identities = [result(future) for future in futures]
    prepared = identities[0].initial_members
    assert {identity.cluster_id for identity in identities} == {cluster_id_of(prepared)}
    assert {identity.initial_members for identity in identities} == {prepared}
    assert prepared == tuple(
        Member(identity.name, identity.uuid, nodes.listed[identity.name], f"client-{identity.name}")
        for identity in sorted(identities, key=lambda identity: identity.name)
    )
    for name in nodes.listed:
        directory = DataDirectory.open(nodes.root / name)
        assert directory.load() in identities
        directory.close()


@pytest.mark.parametrize("levels", [(7, 7, 7), (7, 8, 6), (7, 0, 7)])
def test_every_node_records_the_level_that_all_have_reported(make_nodes, levels):
    nodes = make_nodes()
    nodes.levels = dict(zip(nodes.listed, levels, strict=True))
    futures = [nodes.start(name) for name in nodes.listed]
    assert {result(future).initial_level for future in futures} == {min(levels)}


def test_single_node_bootstraps_without_listener(tmp_path):
    directory = DataDirectory.open(tmp_path / "n1")
    options = {"client_address": "c", "stop": threading.Event(), "report": print}
    identity = bootstrap_cluster(directory, directory.identify("n1"), {"n1": ""}, None, **options)
    assert identity == directory.load()
    assert identity.cluster_id == cluster_id_of(identity.initial_members)
    repeated = bootstrap_cluster(directory, identity, {"n1": "", "n2": "h:1"}, None, **options)
    assert repeated == identity
    directory.close()


def test_single_node_with_listener_logs_join_hint_once(tmp_path):
    directory = DataDirectory.open(tmp_path / "n1")
    lines = []
    options = {"client_address": "c", "stop": threading.Event(), "report": lines.append}
    with socket.socket() as listener:
        identity = bootstrap_cluster(
            directory, directory.identify("n1"), {"n1": "h:1"}, listener, **options
        )
        bootstrap_cluster(directory, identity, {"n1": "h:1"}, listener, **options)
    directory.close()
    [line] = lines
    assert f"single-node cluster {identity.cluster_id}; to join an existing cluster" in line


def test_waits_for_late_node_and_logs_progress(make_nodes, monkeypatch):
    monkeypatch.setattr("statehouse_cluster.membership.bootstrap.REPORT_INTERVAL_S", 0.0)
    nodes = make_nodes()
    early = [nodes.start("n1"), nodes.start("n2")]
    eventually(lambda: any("no response yet from n3" in line for line in nodes.reports))
    assert not any("bootstrapping" in line for line in nodes.reports)
    assert not any(future.done() for future in early)
    late = nodes.start("n3")
    assert len({result(future).cluster_id for future in [*early, late]}) == 1


def test_bootstrapping_node_answers_probes(make_nodes):
    nodes = make_nodes()
    nodes.start("n1")
    outsider = Hello("probe", "x", "ux", "", "", "")
    reply = eventually(lambda: probe(nodes.listed["n1"], outsider, 5.0))
    assert (reply.ok, reply.name, reply.state, reply.cluster_id) == (True, "n1", "forming", "")
    assert {(member.name, member.uuid) for member in reply.members} == {
        ("n1", ""),
        ("n2", ""),
        ("n3", ""),
    }
    identity_file = nodes.root / "n1" / "identity.json"
    assert reply.uuid in identity_file.read_text(), "the UUID is persisted before any reply"


def test_stop_aborts_bootstrap(make_nodes):
    nodes = make_nodes()
    future = nodes.start("n1")
    nodes.stop.set()
    with pytest.raises(BootstrapStoppedError, match="no response yet"):
        result(future)


def test_timeout_aborts_bootstrap(make_nodes):
    with pytest.raises(BootstrapStoppedError, match="no response yet from n2, n3"):
        result(make_nodes().start("n1", timeout_s=0.3))


# A node's identity writes: 1 its UUID, 2 its initial members, 3 its cluster ID.
@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("step", [1, 2, 3])
def test_node_that_crashes_at_any_step_rejoins_same_cluster(make_nodes, step, when):
    nodes = make_nodes()
    others = [nodes.start("n1"), nodes.start("n2")]
    with pytest.raises(Crash):
        result(nodes.start("n3", crash_at=(step, when)))
    identities = [result(future) for future in [*others, nodes.start("n3")]]
    assert len({identity.cluster_id for identity in identities}) == 1
    assert len({identity.initial_members for identity in identities}) == 1


def test_all_nodes_crashing_after_binding_form_one_cluster(make_nodes):
    nodes = make_nodes()
    crashed = [nodes.start(name, crash_at=(2, "after")) for name in nodes.listed]
    # A node that has not prepared yet would wait for the crashed one indefinitely, so stop it.
    eventually(lambda: any(future.done() for future in crashed))
    nodes.stop.set()
    assert all(
        isinstance(future.exception(TIMEOUT_S), Crash | BootstrapStoppedError) for future in crashed
    )
    nodes.stop.clear()
    restarted = [nodes.start(name) for name in nodes.listed]
    identities = [result(future) for future in restarted]
    assert len({identity.cluster_id for identity in identities}) == 1


def test_address_change_after_binding_keeps_initial_configuration(make_nodes):
    nodes = make_nodes()
    others = [nodes.start("n1"), nodes.start("n2")]
    with pytest.raises(Crash):
        result(nodes.start("n3", crash_at=(3, "before"), client="first"))
    identities = [result(future) for future in [*others, nodes.start("n3", client="second")]]
    assert {identity.initial_members[2].client_address for identity in identities} == {"first"}


def test_wiped_node_waits_to_be_added_to_its_former_cluster(make_nodes):
    nodes = make_nodes()
    for future in [nodes.start(name) for name in nodes.listed]:
        result(future)
    nodes.serving.pop(
        next(index for index, node in enumerate(nodes.serving) if node._identity.name == "n3")
    ).close()
    nodes.wipe("n3")
    identity = result(nodes.start("n3"))
    assert (identity.cluster_id, identity.initial_members) == ("", ())
    assert "it knows a different data directory" in nodes.reports[-1]


def test_data_directory_lost_during_bootstrap_fails_with_advice(make_nodes):
    nodes = make_nodes()
    uuids = {"n1": "1" * 32, "n2": "lost" * 8, "n3": "3" * 32}
    prepared = tuple(Member(name, uuid, nodes.listed[name], "c") for name, uuid in uuids.items())
    for name in ("n1", "n3"):
        directory = DataDirectory.open(nodes.root / name)
        directory.store(Identity(name=name, uuid=uuids[name], initial_members=prepared))
        directory.close()
    futures = [nodes.start(name) for name in nodes.listed]
    # The first node to detect the conflict exits, and the others may then wait indefinitely.
    eventually(lambda: any(future.done() for future in futures))
    nodes.stop.set()
    errors = [future.exception(TIMEOUT_S) for future in futures]
    assert all(isinstance(error, BootstrapError | BootstrapStoppedError) for error in errors)
    messages = [str(error) for error in errors if isinstance(error, BootstrapError)]
    assert messages
    assert all("data directory of n2; no cluster was bootstrapped" in text for text in messages)


def test_different_member_lists_fail_on_both_nodes(make_nodes):
    nodes = make_nodes()
    shorter = {name: address for name, address in nodes.listed.items() if name != "n3"}
    for future in [nodes.start("n1"), nodes.start("n2", listed=shorter)]:
        with pytest.raises(BootstrapError, match="start all with the same list"):
            result(future)


def test_swapped_addresses_are_rejected(make_nodes):
    nodes = make_nodes()
    nodes.start("n1")
    swapped = nodes.listed | {"n1": nodes.listed["n3"], "n3": nodes.listed["n1"]}
    with pytest.raises(BootstrapError, match="the node at the address of n3 rejected the probe"):
        result(nodes.start("n2", listed=swapped))


def test_list_without_this_node_is_rejected(make_nodes):
    nodes = make_nodes()
    with pytest.raises(BootstrapError, match="not in its own list"):
        result(nodes.start("n1", listed={"n2": nodes.listed["n2"]}))


def test_a_request_after_the_bootstrap_is_rejected_and_does_not_wait():
    requests = InitRequests()
    requests.close()
    with ThreadPoolExecutor(1) as pool:
        try:
            with pytest.raises(MembershipRejectedError, match="already belongs"):
                pool.submit(requests.submit).result(TIMEOUT_S)
        finally:
            requests.close()  # Releases the thread if it is still waiting.
