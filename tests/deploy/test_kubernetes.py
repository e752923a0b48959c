"""The Kubernetes guide works with slow Jobs, stale DNS and lost hosts.

The tests share one installation. Each finds it with three voters, and leaves it so.
"""

import json
import re
import shutil
import time
from contextlib import ExitStack

import pytest

from tests.chaos.sandbox import ROOT
from tests.deploy import prometheus
from tests.deploy.lab.hosts import Host
from tests.deploy.lab.kubernetes import (
    HELD_BACK,
    Kubernetes,
    cordoned,
    cut_off_from_control_plane,
    get,
    host_of,
    is_ready,
    kubectl,
    pods,
    scheduled_last,
    stale_dns,
    wait_until_unreachable,
)
from tests.deploy.lab.sandbox import LOGS, OPERATOR
from tests.deploy.lab.shell import WEB_CERTIFICATE, Script, Shell, guide, wait_for
from tests.helpers.machines import text_after
from tests.helpers.seaweedfs import BUCKET, seaweedfs

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600), pytest.mark.xdist_group("kubernetes")]

MEMBERS = ["statehouse-0", "statehouse-1", "statehouse-2"]
DOMAIN = "statehouse.default.svc.cluster.local"
BACKUP, ERASURES = "statehouse-backup", "statehouse-erasures"
PREFIX = f"s3://{BUCKET}/prod"
USE_BUCKET = "export $(cat bucket.env)"

REPLACE = guide("**Replace a lost volume**")
RECOVER = guide("**Recover from quorum loss**")
RESTORE = guide("**Restore** when all volumes")
DELETE_VOLUMES = text_after("**and with them any data that is left**").split("`")[1]
FREE_THE_HOST = text_after("so the wait names `anti-affinity` |").split("`")[1]

JOB_DELAY_S = 40
"""Longer than the 30 s after which `kubectl wait` gives up."""
DNS_DELAY_S = 30
"""As long as CoreDNS keeps an answer."""


@pytest.fixture(scope="module")
def kubernetes():
    with ExitStack() as cleanup:
        kubernetes = Kubernetes(cleanup)
        kubernetes.start()
        yield kubernetes


@pytest.fixture(scope="module")
def installation(kubernetes, tmp_path_factory):
    """The operator's shell, after installing the nodes and their backups."""
    directory = tmp_path_factory.mktemp("operator")
    shutil.copytree(ROOT / "deploy", directory / "deploy")
    shell = Shell(directory, LOGS / "kubernetes.log", guide("**Prepare your shell**"))
    with seaweedfs(tmp_path_factory.mktemp("bucket"), host=OPERATOR) as variables:
        lines = [f"{name}={value}\n" for name, value in variables.items()]
        (directory / "bucket.env").write_text(f"BACKUP_PREFIX={PREFIX}\n{''.join(lines)}")
        shell.run(guide("**Install.**"), """ctl put scout goal '"water"'""")
        assert "is intact" in shell.run(guide("**Back up** every"))
        wait_until_members_are_ready()
        yield shell


@pytest.fixture
def shell(installation):
    assert len(ready_pods("statehouse")) == 3, "an earlier test has left the cluster broken"
    yield installation
    installation.run("kubectl get nodes,pods,pvc --output=wide")


def ready_pods(app: str) -> list[str]:
    return [name for name, pod in pods(app).items() if is_ready(pod)]


def wait_until_members_are_ready() -> None:
    wait_for(lambda: ready_pods("statehouse") == MEMBERS, "all members are ready")


def wait_for_outage() -> None:
    # The guide reads this count, which Kubernetes updates after the pods' own status.
    wait_for(
        lambda: not get("statefulset", "statehouse")["status"].get("readyReplicas"),
        "no member is ready",
    )


def identities(*resources: str) -> set[str]:
    """Return the UIDs of those objects that nobody has asked to delete."""
    found = [item["metadata"] for item in get(*resources)["items"]]
    return {metadata["uid"] for metadata in found if "deletionTimestamp" not in metadata}


def member_addresses() -> dict[str, str]:
    return {f"{name}.{DOMAIN}": pod["status"]["podIP"] for name, pod in pods("statehouse").items()}


def assert_whole(shell: Shell) -> None:
    """Check for three voters and the data, without the guide's own check."""
    wait_until_members_are_ready()
    shell.run("ctl cluster members -o json > members.json", "ctl get scout goal | grep water")
    members = json.loads((shell.directory / "members.json").read_text())
    assert sorted(member["name"] for member in members if member["voter"]) == MEMBERS


def assert_refused(shell: Shell, block: str, reason: str) -> None:
    resources = ("statefulsets,pods,pvc", "--selector=app=statehouse")
    before = identities(*resources)
    assert reason in shell.fails(block)
    assert identities(*resources) == before


def replace_hosts(kubernetes: Kubernetes, *dead: Host) -> None:
    kubectl("delete", "node", *(host.name for host in dead))
    kubernetes.add_hosts(len(dead))


def stop_members() -> None:
    kubectl("scale", "statefulset/statehouse", "--replicas=0")
    wait_for_outage()


def host_of_volume(pod: str) -> Host:
    volume = get("pvc", f"data-{pod}")["spec"]["volumeName"]
    return Host(volume.partition("-")[0])


def let_empty_pods_go_first(script: Script, data_pod: str) -> None:
    """During `scheduled_last`, wait until an empty pod has a host, if the script created any."""
    script.wait_for_output(HELD_BACK)

    def have_had_their_turn() -> bool:
        empty = [pod for name, pod in pods("statehouse").items() if name != data_pod]
        return not empty or any("nodeName" in pod["spec"] for pod in empty)

    wait_for(have_had_their_turn, "an empty pod has a host")


def paste_with_delays(
    shell: Shell, block: str, old_addresses: dict[str, str], job: str = "", data_pod: str = ""
):
    """Run a procedure while DNS still has the pods' old addresses.

    Its Job starts late, and `data_pod`, whose volume that Job fills, is scheduled last.
    """
    with ExitStack() as dns_fault, ExitStack() as job_fault, ExitStack() as order_fault:
        dns_fault.enter_context(stale_dns(old_addresses))
        if job:
            job_fault.enter_context(cordoned())
            order_fault.enter_context(scheduled_last(data_pod, host_of_volume(data_pod)))
        with shell.paste(block) as script:
            if job:
                script.wait_for_output(f"job.batch/{job} created")
                time.sleep(JOB_DELAY_S)
                assert get("job", job)["status"]["active"] == 1
                script.wait_for_output("were unschedulable")
                job_fault.close()
                let_empty_pods_go_first(script, data_pod)
                order_fault.close()
            script.wait_for_output("to find this cluster")
            time.sleep(DNS_DELAY_S)
            assert "is now a voting member" not in script.output(), "DNS was not stale"
            dns_fault.close()
            assert script.finish().endswith("The cluster has three voters.\n")


def restart_backups() -> list[str]:
    """Return the new pods of the backups and of the erasure log, once they are ready."""
    kubectl("delete", "pods", f"--selector=app in ({BACKUP}, {ERASURES})")
    return [wait_for_pod(BACKUP), wait_for_pod(ERASURES)]


def wait_for_pod(app: str, *, instead_of: str = "") -> str:
    (name,) = wait_for(lambda: set(ready_pods(app)) - {instead_of}, f"{app} has a ready pod")
    return name


def wait_for_route(host: Host, service_address: str) -> None:
    """Wait until a host sends a Service's connections to its pods.

    kube-proxy adds that rule a moment after the pods are ready. Until then it refuses connections.
    """
    wait_for(
        lambda: f"-d {service_address}/32" in host.run("iptables-save -t nat"),
        f"{host.name} has a route to {service_address}",
    )


def back_up_now(pod: str) -> str:
    """Do what the pod would do a quarter of an hour later, and return the backup's name."""
    kubectl("exec", pod, "--", "statehouse-backup", "/tmp", "14")
    return kubectl("exec", pod, "--", "cat", "/tmp/latest").strip()


def erase(shell: Shell, key: str, *followers: str) -> None:
    """Erase a key, and wait until these pods have written that to the erasure log."""
    # It exits with 1 until every member has confirmed, which a dead one never does.
    shell.run(f"ctl erase scout --key {key} --reason request --wait 0 || test $? = 1")
    shell.run("ctl erasures > erasures.jsonl")
    export = json.loads((shell.directory / "erasures.jsonl").read_text().splitlines()[0])
    (commit_ts,) = (entry["commit_ts"] for entry in export["erasures"] if entry["key"] == key)

    def has_exported(pod: str) -> bool:
        reached = re.findall(r"is complete up to commit (\d+)", kubectl("logs", pod))
        return any(int(number) >= commit_ts for number in reached)

    wait_for(lambda: all(map(has_exported, followers)), "the erasure is in the log")


def assert_restores(shell: Shell, backup: str, *, erased: str) -> None:
    """Restore a backup on the operator's machine, and read it."""
    node = f"--name statehouse-0 --listen localhost:50061 --data copy-of-{backup}"
    restore = f"statehoused restore {PREFIX}/{backup} --erased {PREFIX}/erasures {node}"
    assert "Repeated 1 erasure" in shell.run(USE_BUCKET, restore)
    history = shell.run(
        f"statehoused {node} --certs-dir certs/statehouse-0 &",
        "ctl() { statehousectl --credentials certs/admin.toml --url localhost:50061 $@; }",
        "until ctl health; do kill -0 $!; done",
        "ctl replay scout",
        "kill $!; wait",
    )
    assert "water" in history
    assert re.search(rf"key={erased}.*\(erased\)", history)


def test_gateway_console_expiry_and_monitoring(shell):
    shell.run(WEB_CERTIFICATE, guide("**Add the gateway and the console**"))
    host = host_of("statehouse-0")
    for name, port in (("statehouse-gateway", 8600), ("statehouse-console", 8601)):
        address = get("service", name)["spec"]["clusterIP"]
        wait_for_route(host, address)
        host.run(f"curl --fail --insecure https://{address}:{port}/v1/health")
    shell.run(
        guide("**Expire threads**"),
        "kubectl create job expire --from=cronjob/statehouse-expire",
        "wait_for_job expire",
    )
    shell.run(guide("**Monitor**"))
    assert get("prometheusrule", "statehouse")["spec"]["groups"]
    assert get("podmonitor", "statehouse")["spec"]["podMetricsEndpoints"][0]["scheme"] == "https"
    assert len(prometheus.scrape("statehouse")) == 3
    web_metrics = prometheus.scrape("statehouse-web")
    assert len(web_metrics) == 4
    assert all("statehouse_http_info{" in metrics for metrics in web_metrics)
    # The other tests would only spend time on moving these pods.
    shell.run("kubectl delete -f deploy/kubernetes-web.yaml")


def test_upgrade_stops_no_member_while_another_is_down(shell):
    others = identities("pods", "statehouse-1", "statehouse-2")
    with ExitStack() as outage:
        outage.enter_context(cordoned())
        kubectl("delete", "pod", "statehouse-0")
        with shell.paste(guide("**Upgrade**")) as upgrade:
            upgrade.wait_for_output("do not stop statehouse-2")
            assert others <= identities("pods")
            outage.close()
            upgrade.finish()
    assert others.isdisjoint(identities("pods"))
    assert_whole(shell)


@pytest.mark.parametrize("block", [RECOVER, RESTORE], ids=["recover", "restore"])
def test_a_serving_cluster_is_not_stopped(shell, block):
    assert_refused(shell, block, "still serving")


def test_replacing_a_volume(shell):
    old_volume = get("pvc", "data-statehouse-2")["spec"]["volumeName"]
    with shell.paste(REPLACE) as script:
        script.finish()
    assert get("pvc", "data-statehouse-2")["spec"]["volumeName"] != old_volume
    assert_whole(shell)


def test_backups_leave_a_lost_host_and_its_member_is_replaced(shell, kubernetes):
    host, addresses = host_of("statehouse-2"), member_addresses()
    with cordoned(except_host=host.name):
        old_backup, old_erasures = restart_backups()

    # At first the host is only cut off, so its pods write beside their replacements.
    cut_off_from_control_plane(host)
    new_backup = wait_for_pod(BACKUP, instead_of=old_backup)
    new_erasures = wait_for_pod(ERASURES, instead_of=old_erasures)
    shell.run("ctl put scout email 1")
    backups = [back_up_now(pod) for pod in (new_backup, old_backup, new_backup)]
    erase(shell, "email", old_erasures, new_erasures)
    for backup in backups:
        assert_restores(shell, backup, erased="email")

    host.power_off()
    shell.run("ctl put scout address 1")
    backup = back_up_now(new_backup)
    erase(shell, "address", new_erasures)
    assert_restores(shell, backup, erased="address")

    assert "make sure that it is off" in shell.fails(REPLACE)
    assert "statehouse-2" in shell.run("voters")
    replace_hosts(kubernetes, host)
    paste_with_delays(shell, REPLACE, addresses)
    assert_whole(shell)


def test_recovery_after_losing_two_hosts(shell, kubernetes):
    dead, addresses = [host_of("statehouse-0"), host_of("statehouse-2")], member_addresses()
    for host in dead:
        host.power_off()
    for host in dead:
        wait_until_unreachable(host)
    assert_refused(shell, RECOVER, "make sure that it is off")
    replace_hosts(kubernetes, *dead)
    wait_for_outage()

    # A Job that fails, here for lack of the erasure log, is kept, and so are all volumes.
    claims = identities("pvc")
    kubectl("delete", "secret", "statehouse-bucket")
    assert "BACKUP_PREFIX" in shell.fails(RECOVER)
    assert identities("pvc") == claims
    kubectl("delete", "job", "statehouse-recover")
    shell.run("kubectl create secret generic statehouse-bucket --from-env-file=bucket.env")

    # Only the survivor's name is stale: the new pods respond, but cannot find the cluster.
    survivor = f"statehouse-1.{DOMAIN}"
    stale = {survivor: addresses[survivor]}
    paste_with_delays(shell, RECOVER, stale, job="statehouse-recover", data_pod="statehouse-1")
    assert_whole(shell)


def test_restore_after_losing_a_host_and_all_volumes(shell, kubernetes):
    shell.run("ctl put scout phone 5550199")
    backup_pod, erasures_pod = restart_backups()
    shell.run("""ctl put scout camp '"river"'""")
    newest = back_up_now(backup_pod)
    erase(shell, "phone", erasures_pod)

    assert_refused(shell, DELETE_VOLUMES, "still serving")
    dead = host_of("statehouse-0")
    dead.power_off()
    replace_hosts(kubernetes, dead)
    stop_members()
    shell.run(DELETE_VOLUMES)
    # Pods that return with empty volumes form no cluster.
    shell.run("kubectl apply -f deploy/kubernetes.yaml", "wait_for_pods statehouse-{0,1,2}")
    wait_for(lambda: "initialize or restore" in kubectl("logs", "statehouse-0"), "it says so")
    assert not ready_pods("statehouse")

    # Without their claims, the two other pods can land on any host.
    addresses = member_addresses()
    stop_members()
    kubectl("delete", "pvc", "data-statehouse-1", "data-statehouse-2")

    shell.run(f"sed -i s/NAME.backup/{newest}/ deploy/kubernetes-restore.yaml")
    paste_with_delays(shell, RESTORE, addresses, job="statehouse-restore", data_pod="statehouse-0")
    assert_whole(shell)
    assert "river" in shell.run("ctl get scout camp")
    assert re.search(r"key=phone.*\(erased\)", shell.run("ctl replay scout"))


def test_way_out_when_an_empty_pod_has_taken_the_survivors_host(shell):
    restart_backups()
    survivor, host = "statehouse-1", host_of("statehouse-1")
    volume = get("pvc", f"data-{survivor}")["spec"]["volumeName"]
    stop_members()

    all_at_once = RECOVER.replace(
        "start_alone $survivor", "kubectl apply -f deploy/kubernetes.yaml"
    )
    with ExitStack() as order_fault:
        order_fault.enter_context(scheduled_last(survivor, host))
        with shell.paste(all_at_once) as script:
            script.wait_for_output("statefulset.apps/statehouse created")
            on_host = ("--selector=app=statehouse", f"--field-selector=spec.nodeName={host.name}")
            (intruder,) = wait_for(lambda: get("pods", *on_host)["items"], "the host is taken")
            order_fault.close()
            reason = f"waiting for {survivor} to start: .*anti-affinity"
            wait_for(lambda: re.search(reason, script.output()), "the wait says why")

    shell.run(FREE_THE_HOST.replace("POD", survivor))
    empty = intruder["metadata"]["name"]
    with shell.paste("complete_cluster") as script:
        script.wait_for_output(f"waiting for {empty} to start: 0/3 nodes are available")
    # Naming the wrong pod does no harm, because the only member cannot be removed.
    shell.fails(REPLACE.replace("lost=statehouse-2", f"lost={survivor}"))
    with shell.paste(REPLACE.replace("lost=statehouse-2", f"lost={empty}")) as script:
        script.finish()
    assert get("pvc", f"data-{survivor}")["spec"]["volumeName"] == volume
    assert_whole(shell)
