"""A stand-in for kubectl, the controllers and the kubelet. See sandbox.py."""

import json
import re
import shutil
import signal
import ssl
import sys
import urllib.request
import uuid
from pathlib import Path

import yaml

from tests.chaos.network import address
from tests.helpers.relay import Relay
from tests.unit.deploy.stand_ins.sandbox import (
    STATE,
    VOLUMES,
    Container,
    Image,
    dns,
    volume,
    wait_until,
)

NAMESPACE = "default"
JOB_HOST = 4
DEPLOYMENT_HOSTS = {"statehouse-erasures": 5, "statehouse-gateway": 6, "statehouse-console": 7}
"""Each Deployment gets one pod."""


def path_of(kind: str, name: str) -> Path:
    return STATE / f"{kind.lower()}.{name}.json"


def load(kind: str, name: str):
    return json.loads(path_of(kind, name).read_text())


def store(kind: str, name: str, content) -> None:
    path_of(kind, name).write_text(json.dumps(content))


def create_secret(name: str, options: list[str]) -> None:
    data = {}
    for option in options:
        match option.split("=", 1):
            case ["--from-file", path]:
                files = Path(path).iterdir() if Path(path).is_dir() else [Path(path)]
                data |= {file.name: file.read_text() for file in files}
            case ["--from-env-file", path]:
                data |= dict(line.split("=", 1) for line in Path(path).read_text().splitlines())
            case _:
                sys.exit(f"not implemented: {option}")
    store("secret", name, data)


def apply(text: str) -> None:
    for document in yaml.safe_load_all(text):
        kind, name, spec = document["kind"], document["metadata"]["name"], document["spec"]
        store(kind, name, spec)
        if kind == "StatefulSet":
            create_missing_pods()
        elif kind == "PersistentVolumeClaim":
            volume(name)
        elif kind == "Job":
            run_job(name, spec)
        elif kind == "Deployment":
            pod(name, DEPLOYMENT_HOSTS[name], spec["template"]["spec"]).start()


def members() -> dict[str, int]:
    """Return the host of each pod of the StatefulSet."""
    if not path_of("statefulset", "statehouse").exists():
        return {}
    replicas = load("statefulset", "statehouse")["replicas"]
    return {f"statehouse-{number}": number + 1 for number in range(replicas)}


def create_missing_pods() -> None:
    for name, host in members().items():
        spec = load("statefulset", "statehouse")
        assert spec["updateStrategy"] == {"type": "OnDelete"}, "no other strategy is implemented"
        claims = [claim["metadata"]["name"] for claim in spec["volumeClaimTemplates"]]
        if name not in Container.all():
            volumes = {claim: volume(f"{claim}-{name}") for claim in claims}
            pod(name, host, spec["template"]["spec"], volumes).start()


def run_job(name: str, spec) -> None:
    store("exit-code", name, pod(name, JOB_HOST, spec["template"]["spec"]).run())


def pod(name: str, host: int, spec, claims: dict[str, str] | None = None) -> Container:
    image = Image.load()
    (container,) = spec["containers"]
    variables = environment_of(container, name)
    volumes = (claims or {}) | {entry["name"]: source_of(entry) for entry in spec["volumes"]}
    mounts = [
        (volumes[mount["name"]], mount["mountPath"], mount.get("readOnly", False))
        for mount in container["volumeMounts"]
    ]
    if members():
        domain = f"{load('statefulset', 'statehouse')['serviceName']}.{NAMESPACE}.svc.cluster.local"
        mounts.append(dns({f"{peer}.{domain}": address(at) for peer, at in members().items()}))
    command = [expand(word, variables) for word in container.get("command", image.command)]
    return Container(name, host, command, image.environment | variables, mounts, image.directory)


def environment_of(container, name: str) -> dict[str, str]:
    fields = {"metadata.name": name, "metadata.namespace": NAMESPACE}
    variables: dict[str, str] = {}
    for source in container.get("envFrom", ()):
        variables |= load("secret", source["secretRef"]["name"])
    for variable in container.get("env", ()):
        field = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
        value = fields[field] if field else variable["value"]
        variables[variable["name"]] = expand(value, variables)
    return variables


def expand(text: str, variables: dict[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda match: variables.get(match[1], match[0]), text)


def source_of(entry) -> str:
    """Return the directory that backs a pod's volume."""
    if "persistentVolumeClaim" in entry:
        return str(VOLUMES / entry["persistentVolumeClaim"]["claimName"])
    if "secret" in entry:
        mode, files = entry["secret"]["defaultMode"], load("secret", entry["secret"]["secretName"])
    else:
        mode = entry["projected"]["defaultMode"]
        files = {
            item["path"]: load("secret", source["secret"]["name"])[item["key"]]
            for source in entry["projected"]["sources"]
            for item in source["secret"]["items"]
        }
    directory = Path(volume(uuid.uuid4().hex))
    for name, text in files.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)
        (directory / name).chmod(mode)
    return str(directory)


def container_of(name: str):
    """Return the container and the address of a member's or a Deployment's pod."""
    owner = ("deployment", name) if name in DEPLOYMENT_HOSTS else ("statefulset", "statehouse")
    (container,) = load(*owner)["template"]["spec"]["containers"]
    return container, address((members() | DEPLOYMENT_HOSTS)[name])


def endpoint(name: str, port_name: str) -> tuple[str, int]:
    container, host = container_of(name)
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    return host, ports[port_name]


def is_ready(name: str) -> bool:
    probe = container_of(name)[0]["readinessProbe"]["httpGet"]
    host = ":".join(map(str, endpoint(name, probe["port"])))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        urllib.request.urlopen(
            f"{probe['scheme']}://{host}{probe['path']}", None, 5, context=context
        )
    except OSError:
        return False
    return True


def port_forward(service: str, port: str) -> None:
    """Forward to one of the service's pods, preferring a ready one."""
    assert load("service", service)["ports"][0]["port"] == int(port)
    name = max(members(), key=is_ready)
    with Relay(f"{address(members()[name])}:{port}", int(port)):
        signal.pause()


def delete(kind: str, names: list[str]) -> None:
    for name in names:
        if kind == "pod":
            Container.all()[name].remove()
            create_missing_pods()
        elif kind == "pvc":
            # A running pod keeps its mount.
            shutil.move(VOLUMES / name, VOLUMES / uuid.uuid4().hex)
        else:
            pods = members() if kind == "statefulset" else ()
            path_of(kind, name).unlink(missing_ok=True)
            for member in pods:
                Container.all()[member].remove()


def main(arguments: list[str]) -> None:
    match arguments:
        case ["create", "secret", "generic", name, *options]:
            create_secret(name, options)
        case ["create", "job", name, source]:
            cron_job = load("cronjob", source.removeprefix("--from=cronjob/"))
            run_job(name, cron_job["jobTemplate"]["spec"])
        case ["apply", "-f", file]:
            apply(sys.stdin.read() if file == "-" else Path(file).read_text())
        case ["delete", kind, *words]:
            delete(kind, [word for word in words if not word.startswith("-")])
        case ["get", "pods"]:
            for name in members():
                print(name, "1/1" if is_ready(name) else "0/1", Container.all()[name].pid)
        case ["logs", "--follow", *_]:
            pass  # A job has printed its output, and finished.
        case ["logs", name]:
            print(Container.all()[name].log.read_text())
        case ["port-forward", service, port]:
            port_forward(service.removeprefix("service/"), port)
        case ["rollout", "status", deployment]:
            wait_until(lambda: is_ready(deployment.removeprefix("deployment/")), deployment)
        case ["wait", "--for=condition=complete", job]:
            sys.exit(load("exit-code", job.removeprefix("job/")))
        case _:
            sys.exit(f"not implemented: kubectl {arguments}")


if __name__ == "__main__":
    main(sys.argv[1:])
