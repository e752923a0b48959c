"""A Kubernetes cluster in the lab, and the faults that the tests give it.

The control plane and CoreDNS run beside the tests, so they survive the loss of any host. Each host
runs containerd, a kubelet and kube-proxy. All timeouts are Kubernetes' defaults.
"""

import json
import secrets
import shutil
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from string import Template

from statehouse import __version__
from tests.chaos.sandbox import command
from tests.deploy.lab import docker
from tests.deploy.lab.hosts import Host
from tests.deploy.lab.sandbox import FILES, HOST_NAMES, LOGS, OPERATOR, STATE
from tests.deploy.lab.shell import WAIT_S, wait_for

_DIRECTORY = STATE / ".kube"
"""The lab's home directory is `STATE`, so kubectl finds its configuration here."""
_IMAGES = _DIRECTORY / "images.tar"
_STALE_NAMES = _DIRECTORY / "stale.hosts"
_API_PORT = 6443
_VOLUMES_PER_HOST = 8

HELD_BACK = "this pod is scheduled last"
"""Why a pod is Pending during `scheduled_last`."""


def kubectl(*arguments: str, stdin: str | None = None) -> str:
    return command("kubectl", *arguments, stdin=stdin)


def get(*arguments: str):
    """Return what `kubectl get` finds, as parsed JSON."""
    return json.loads(kubectl("get", *arguments, "--output=json"))


def pods(app: str) -> dict[str, dict]:
    """Return the pods with this label `app`, by name."""
    return {pod["metadata"]["name"]: pod for pod in get("pods", f"--selector=app={app}")["items"]}


def is_ready(pod: dict) -> bool:
    conditions = {entry["type"]: entry["status"] for entry in pod["status"].get("conditions", ())}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def host_of(pod: str) -> Host:
    return Host(get("pod", pod)["spec"]["nodeName"])


def wait_until_unreachable(host: Host) -> None:
    kubectl("wait", "--for=condition=Ready=Unknown", f"node/{host.name}", f"--timeout={WAIT_S}s")


@contextmanager
def cordoned(*, except_host: str = "") -> Iterator[None]:
    """Let no new pod start, except on this host."""
    selector = f"--selector=kubernetes.io/hostname!={except_host}"
    kubectl("cordon", selector)
    try:
        yield
    finally:
        kubectl("uncordon", selector)


@contextmanager
def scheduled_last(pod: str, host: Host) -> Iterator[None]:
    """Give this pod no host, and let other new pods start only on the host that it needs."""
    policy = Template((FILES / "held-pod.yaml").read_text()).substitute(pod=pod, message=HELD_BACK)
    other_hosts = f"--selector=kubernetes.io/hostname!={host.name}"
    kubectl("create", "--filename=-", stdin=policy)
    kubectl("taint", "nodes", other_hosts, "lab=full:NoSchedule")
    try:
        yield
    finally:
        kubectl("taint", "nodes", other_hosts, "lab-")
        kubectl("delete", "--filename=-", stdin=policy)


def cut_off_from_control_plane(host: Host) -> None:
    """Make Kubernetes give up a host, whose pods still run and reach everything else."""
    rule = f"OUTPUT --protocol tcp --dport {_API_PORT} --jump REJECT --reject-with tcp-reset"
    host.run(f"iptables --insert {rule}")


@contextmanager
def stale_dns(addresses: dict[str, str]) -> Iterator[None]:
    """Answer with these addresses for these names, wherever their pods now are."""
    _STALE_NAMES.write_text("".join(f"{addresses[name]} {name}\n" for name in addresses))
    try:
        yield
    finally:
        _STALE_NAMES.write_text("")


class Kubernetes:
    """Starts the cluster's programs and hosts, which run until `cleanup` is closed."""

    def __init__(self, cleanup: ExitStack) -> None:
        self._cleanup = cleanup

    def start(self) -> None:
        _DIRECTORY.mkdir()
        _build_images()
        _create_credentials()
        self._start_control_plane()
        kubectl("apply", f"--filename={FILES / 'cluster.yaml'}")
        self.add_hosts(3)

    def add_hosts(self, count: int) -> None:
        """Boot new hosts with empty disks, and wait until they take pods."""
        hosts = [Host(name) for name in HOST_NAMES if name.startswith("k")]
        unused = [host for host in hosts if not host.root.exists()]
        assert len(unused) >= count, "add more names to HOST_NAMES"
        booted = [self._cleanup.enter_context(host) for host in unused[:count]]
        with ThreadPoolExecutor() as pool:
            list(pool.map(_join, booted))

    def _start_control_plane(self) -> None:
        self._start("etcd", "--data-dir=/run/etcd")
        api_server = self._start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--advertise-address={OPERATOR}",
            "--cert-dir=.",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            "--service-account-issuer=https://lab",
            "--service-cluster-ip-range=10.96.0.0/24",
        )

        def is_serving() -> bool:
            assert api_server.poll() is None, (LOGS / "kube-apiserver.log").read_text()[-4000:]
            check = subprocess.run(["kubectl", "get", "--raw=/readyz"], capture_output=True)
            return check.returncode == 0

        wait_for(is_serving, "the API server is ready")
        options = ("--kubeconfig=config", "--leader-elect=false")
        self._start("kube-scheduler", *options)
        # It would create this directory under the machine's /usr.
        plugins = f"--flex-volume-plugin-dir={_DIRECTORY / 'plugins'}"
        self._start("kube-controller-manager", *options, plugins, "--root-ca-file=apiserver.crt")
        _STALE_NAMES.touch()
        self._start("coredns", f"-conf={FILES / 'Corefile'}")

    def _start(self, program: str, *options: str) -> subprocess.Popen:
        with (LOGS / f"{program}.log").open("w") as log:
            process = subprocess.Popen([program, *options], cwd=_DIRECTORY, stdout=log, stderr=log)
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)
        return process


def _build_images() -> None:
    """Build our image, and the one that holds the namespaces of each pod."""
    with Host("builder") as host:
        docker.build_image(host)
        pause = f'FROM {docker.BASE_IMAGE}\nUSER 65535\nENTRYPOINT ["sleep", "infinity"]\n'
        host.write("/pause/Dockerfile", pause)
        host.run("docker build --tag pause:local /pause")
        host.run(f"docker save --output /images.tar pause:local statehouse:{__version__}")
        shutil.move(host.root / "images.tar", _IMAGES)


def _create_credentials() -> None:
    """Create one administrator, as whom kubectl and all parts of Kubernetes act."""
    token = secrets.token_hex(16)
    (_DIRECTORY / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
    command("openssl", "genrsa", "-out", str(_DIRECTORY / "accounts.key"), "2048")
    server = f"--server=https://{OPERATOR}:{_API_PORT}"
    kubectl("config", "set-cluster", "lab", server, "--insecure-skip-tls-verify")
    kubectl("config", "set-credentials", "admin", f"--token={token}")
    kubectl("config", "set-context", "lab", "--cluster=lab", "--user=admin")
    kubectl("config", "use-context", "lab")


def _join(host: Host) -> None:
    _create_pod_network(host)
    _create_volumes(host)
    shutil.copy(_IMAGES, host.root / "images.tar")
    shutil.copy(_DIRECTORY / "config", host.root / "etc/kubeconfig")
    shutil.copy(FILES / "kubelet.yaml", host.root / "etc/kubelet.yaml")
    shutil.copy(FILES / "containerd.toml", host.root / "etc/containerd/config.toml")
    host.run((FILES / "start-kubelet.sh").read_text())

    def has_joined() -> bool:
        host.run("systemctl is-active kubelet || { journalctl -u kubelet -n 20 >&2; false; }")
        return " Ready " in kubectl("get", "node", host.name, "--ignore-not-found")

    wait_for(has_joined, f"{host.name} is ready")


def _create_pod_network(host: Host) -> None:
    subnet = f"10.88.{host.name.removeprefix('k')}.0/24"
    addresses = {"type": "host-local", "subnet": subnet, "routes": [{"dst": "0.0.0.0/0"}]}
    plugin = {"type": "ptp", "ipam": addresses}
    network = {"cniVersion": "0.4.0", "name": "pods", "plugins": [plugin]}
    host.write("/etc/cni/net.d/10-pods.conflist", json.dumps(network))
    command("ip", "route", "add", subnet, "via", host.address)


def _create_volumes(host: Host) -> None:
    """Create enough for all tests, because a volume whose claim is deleted is not used again."""
    template = Template((FILES / "volume.yaml").read_text())
    paths = {f"{host.name}-{n}": f"/var/lib/kubelet/disk-{n}" for n in range(_VOLUMES_PER_HOST)}
    # A new file system is not quite empty.
    host.run("\n".join(f"mkdir -p {path}/lost+found" for path in paths.values()))
    volumes = [template.substitute(name=name, path=paths[name], host=host.name) for name in paths]
    kubectl("create", "--filename=-", stdin="---\n".join(volumes))
