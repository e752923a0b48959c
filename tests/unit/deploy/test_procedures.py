"""The guide's procedures work with the deployment files exactly as shipped.

Each test is a shell script made of the guide's own code blocks. stand_ins/sandbox.py runs it.
"""

import shutil

import pytest

from tests.chaos import sandbox
from tests.helpers import markdown
from tests.helpers.machines import PAGE
from tests.helpers.prerequisites import skip_if

pytestmark = [pytest.mark.linux, pytest.mark.slow, pytest.mark.timeout(600)]


def guide(lead_in: str) -> str:
    """Return the first code block after these words of the operations guide."""
    _, text = PAGE.read_text("utf-8").split(lead_in)
    return markdown.snippets(PAGE.name, text)[0].code


@pytest.fixture
def run(tmp_path):
    """A function that runs shell commands in a directory with a copy of deploy/."""
    skip_if(sandbox.missing())
    shutil.copytree(sandbox.ROOT / "deploy", tmp_path / "deploy")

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
        guide("**Back up** every night"),
        "ctl erase scout --key phone --reason request",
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
        f"PYTHONPATH={sandbox.ROOT} python -m tests.unit.deploy.stand_ins.prometheus",
        guide("**Replace a lost volume**"),
        guide("**Recover from quorum loss**"),
        has_data,
        # All volumes are lost, and the pods return with empty ones.
        "kubectl delete statefulset statehouse",
        "kubectl delete pvc data-statehouse-0 data-statehouse-1 data-statehouse-2",
        "kubectl apply -f deploy/kubernetes.yaml; wait_for_pods",
        "test $(kubectl get pods | grep -c 0/1) = 3",
        "kubectl logs statehouse-0 | grep 'initialize or restore'",
        "sed -i s/NAME.backup/$(basename bucket/*.backup)/ deploy/kubernetes-restore.yaml",
        guide("**Restore** when all volumes"),
        has_data,
        "ctl replay scout | grep 'key=phone.*(erased)'",
    )


def test_compose(run):
    run(
        guide("**Three nodes on one host**"),
        "until docker compose -f deploy/compose.yaml ps | grep 'n3 (healthy)'; do sleep 0.2; done",
        "docker compose -f deploy/compose.yaml exec n2 statehousectl put scout goal 42",
        "rm compose.backup; statehousectl backup compose.backup",
        guide("**Restore** that backup"),
        "statehousectl get scout goal | grep 42",
        "statehousectl cluster members | grep n3",
    )


def test_single_container(run):
    run(guide("**A single node** generates"))


def test_systemd(run, tmp_path):
    config = guide("Create `/etc/statehouse.toml`")
    for number in (1, 2, 3):
        own = config.replace('"n1"', f'"n{number}"').replace("1:50051", f"{number}:50051")
        (tmp_path / f"n{number}/etc/statehouse").mkdir(parents=True)
        (tmp_path / f"n{number}/etc/statehouse.toml").write_text(own)
    run(
        # In place of the installation.
        "id statehouse || useradd --system statehouse",
        "mkdir -p /opt/statehouse/bin; touch /etc/statehouse.toml",
        "ln -sf $(command -v statehoused statehousectl) /opt/statehouse/bin",
        "cp deploy/systemd/statehoused.service /etc/systemd/system/",
        "statehousectl cert init n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3",
        "for n in n1 n2 n3; do",
        "  cp -a certs/$n $n/etc/statehouse/certs; systemctl --host $n start statehoused",
        "done",
        "export STATEHOUSE_CREDENTIALS=certs/admin.toml",
        "statehousectl cluster init; statehousectl user set admin --role admin",
        guide("### Nightly backups"),
        "cp certs/backup.toml .",
        guide("Copy `certs/backup.toml` to the host"),
        "ls /var/backups/statehouse/*.backup",
    )
