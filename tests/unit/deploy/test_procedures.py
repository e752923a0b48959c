"""The guide's procedures work with the deployment files exactly as shipped.

Each test is a shell script made of the guide's own code blocks. stand_ins/sandbox.py runs it.
"""

import re
import shutil
import sys

import pytest

from tests.chaos import sandbox
from tests.chaos.network import address
from tests.helpers import markdown
from tests.helpers.machines import text_after
from tests.helpers.prerequisites import skip_if
from tests.unit.deploy.stand_ins import packages
from tests.unit.deploy.stand_ins.ssh import HOSTS

pytestmark = [pytest.mark.linux, pytest.mark.slow, pytest.mark.timeout(900)]

PYTHON = f"env PYTHONPATH={sandbox.ROOT} {sys.executable} -P"
WEB_CERTIFICATE = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=web"
    " -addext subjectAltName=DNS:web -addext keyUsage=digitalSignature,keyCertSign"
    " -keyout tls.key -out tls.crt"
)
COMPOSE = "docker compose -f deploy/compose.yaml"


def guide(lead_in: str) -> str:
    """Return the first code block after these words of the operations guide."""
    return markdown.snippets(lead_in, text_after(lead_in))[0].code


def disaster_recovery() -> list[str]:
    """Return the steps of recovery.md, with the production guide's files and hosts."""
    text = text_after("# Disaster recovery\n").partition("\n## ")[0]
    restore = re.search(r"^\$ sudo -E -u statehouse (.*)", text, re.MULTILINE)[1]
    restore = restore.replace("s3://backups/prod", "/var/lib/statehouse")
    restore = restore.replace("tuesday.backup", "$newest")
    restarts = re.findall(r"`(systemctl restart [^`]*)`", text)
    return [
        'for node in $nodes; do on $node "systemctl stop statehoused"; done',
        'for node in $nodes; do on $node "cd /var/lib/statehouse; mv data lost"; done',
        # The stand-in for SSH has no sudo.
        f'on n1 "{restore}; chown -R statehouse /var/lib/statehouse"',
        'for node in $nodes; do on $node "systemctl start statehoused"; done',
        "for node in n2 n3; do statehousectl cluster add $node:51051; done",
        "statehousectl verify",
        *(f'on web "{restart}"' for restart in restarts),
    ]


@pytest.fixture
def run(tmp_path):
    """A function that runs shell commands in a directory with a copy of deploy/."""
    skip_if(sandbox.missing())
    shutil.copytree(sandbox.ROOT / "deploy", tmp_path / "deploy")
    packages.install(tmp_path / "packages")

    def run(*steps: str) -> None:
        (tmp_path / "script.sh").write_text("\n".join(steps))
        assert sandbox.run_inside("tests.unit.deploy.stand_ins.sandbox", [str(tmp_path)]) == 0

    return run


def test_kubernetes(run):
    has_data = "ctl get scout goal | grep water"
    run(
        guide("**Prepare your shell**"),
        guide("**Install.**"),
        "ctl put scout goal '\"water\"'",
        "ctl put scout phone 5550199",
        "mkdir bucket; echo BACKUP_PREFIX=$PWD/bucket > bucket.env",
        guide("**Back up** every"),
        "ctl put scout camp '\"river\"'",
        "kubectl create job second-backup --from=cronjob/statehouse-backup",
        "kubectl wait --for=condition=complete job/second-backup",
        "ctl erase scout --key phone --reason request",
        WEB_CERTIFICATE,
        guide("**Add the gateway and the console**"),
        guide("**Expire threads**"),
        "kubectl create job expire --from=cronjob/statehouse-expire",
        "kubectl wait --for=condition=complete job/expire",
        guide("**Monitor**"),
        # While statehouse-0 is down, an upgrade stops no other member.
        "kill -9 $(kubectl get pods | awk 'NR == 1 {print $3}')",
        "kubectl get pods | awk 'NR > 1 {print $3}' > pids",
        f"(\n{guide('**Upgrade**')}) > upgrade.log 2>&1 & upgrade=$!",
        "until grep 'do not stop statehouse-2' upgrade.log; do kill -0 $upgrade; sleep 0.2; done",
        "for pid in $(cat pids); do kill -0 $pid; done",
        "kubectl delete pod statehouse-0",
        "wait $upgrade",
        "for pid in $(cat pids); do test ! -e /proc/$pid; done",
        f"{PYTHON} -m tests.unit.deploy.stand_ins.prometheus",
        guide("**Replace a lost volume**"),
        guide("**Recover from quorum loss**"),
        has_data,
        # All volumes are lost, and the pods return with empty ones.
        "kubectl delete statefulset statehouse",
        "kubectl delete pvc data-statehouse-0 data-statehouse-1 data-statehouse-2",
        "kubectl apply -f deploy/kubernetes.yaml; wait_for_pods",
        "test $(kubectl get pods | grep -c 0/1) = 3",
        "kubectl logs statehouse-0 | grep 'initialize or restore'",
        "newest=$(basename $(ls -t bucket/*.backup | sed -n 1p))",
        "sed -i s/NAME.backup/$newest/ deploy/kubernetes-restore.yaml",
        guide("**Restore** when all volumes"),
        has_data,
        "ctl get scout camp | grep river",
        "ctl replay scout | grep 'key=phone.*(erased)'",
    )


def test_compose(run):
    are_healthy = (
        f"for name in n3 gateway console; do until {COMPOSE} ps $name | grep '(healthy)'; do"
        " sleep 0.2; done; done"
    )
    read_as_ada = (
        "curl -f localhost:8600/v1/default/state/get"
        """ -H "Authorization: Bearer $(sed -n 's/^token = "\\(.*\\)"/\\1/p' ada.toml)" """
        """-d '{"agent_id": "scout", "key": "goal"}' | grep '"value":42'"""
    )
    run(
        guide("**Three nodes on one host**"),
        are_healthy,
        f"{COMPOSE} exec n2 statehousectl put scout goal 42",
        read_as_ada,
        f"{COMPOSE} restart backup",
        f"until {COMPOSE} logs backup | grep 'is intact'; do sleep 0.2; done",
        "rm compose.backup; statehousectl backup compose.backup",
        guide("**Restore** that backup"),
        "statehousectl cluster members | grep n3",
        are_healthy,
        read_as_ada,
    )


def test_single_containers(run):
    run(
        guide("**For development without Python**"),
        "curl -f localhost:8600/v1/default/langgraph/checkpoints/get"
        """ -H "Authorization: Bearer $STATEHOUSE_SERVE_TOKEN" -d '{"thread_id": "t"}'""",
        'curl -fL -b "" -o page "localhost:8600/?token=$STATEHOUSE_SERVE_TOKEN"',
        f"{COMPOSE} down",
        guide("**A single node** generates"),
    )


def test_production_guide(run):
    # stand_ins/packages.py has done what these lines do.
    install = re.sub(r".*(-m venv|/pip install).*\n", "", guide("**Install the packages.**"))
    run(
        *(f"echo {address(number)} {host} >> /etc/hosts" for host, number in HOSTS.items()),
        "! id statehouse || userdel statehouse",
        WEB_CERTIFICATE,
        guide("**Start each session**"),
        install,
        guide("**Start the nodes.**"),
        guide("**Add the gateway, the console and the backups.**"),
        guide("**Create the users**"),
        "coproc env -u STATEHOUSE_CREDENTIALS STATEHOUSE_CA=certs/ca.crt"
        f" {PYTHON} -m tests.unit.deploy.stand_ins.team",
        'team() { echo $1 >&${COPROC[1]}; read -r reply <&${COPROC[0]}; test "$reply" = ok; }',
        "team works; team edits",
        guide("**Expire idle threads**"),
        guide("**Rotate the CA**"),
        "team works",
        guide("**Restart the nodes in turn**"),
        "team works",
        guide("**Take a backup now.**"),
        # A backup writes the node's tables, and a second one finds the damage before its scrub.
        "statehousectl backup --node n2 good.backup; team corrupts_n2",
        "if statehousectl backup --node n2 bad.backup 2>error; then false; fi",
        "grep 'on n2 is corrupt' error; test ! -e bad.backup",
        guide("**Take a backup now.**"),
        "team works",
        guide("**Replace a node**"),
        "team works; team stops; team lost_nothing",
        guide("**Take a backup now.**"),
        guide("**If all disks are lost**"),
        *disaster_recovery(),
        "team lost_nothing; team is_monitored",
    )
