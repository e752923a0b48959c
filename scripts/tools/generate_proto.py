#!/usr/bin/env python3
"""Generate the modules and type stubs in sdk/statehouse_proto from the .proto files in proto/.

Run it after changing a .proto file, and commit the result.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

from scripts.environment import install_tool, use_project_environment  # noqa: E402

SOURCES = ROOT / "proto"
OUTPUT = ROOT / "sdk"
# Generated code needs a runtime at least as new as its compiler. This one is protobuf 5.29, the
# oldest that we support. It requires protobuf<6, so it cannot be part of the development lock.
PROTOC = "grpcio-tools==1.71.2"
# Some releases of protobuf 6 support this code, but their version check warns on every import of
# it. The packages' requirement on protobuf already names the supported releases.
VERSION_CHECK = re.compile(
    r"^from google\.protobuf import runtime_version .*\n"
    r"|^_runtime_version\.ValidateProtobufRuntimeVersion\([^)]*\)\n",
    re.MULTILINE,
)


def generate(output: Path) -> list[Path]:
    """Run protoc, and return the generated files relative to `output`."""
    sources = sorted(str(path.relative_to(SOURCES)) for path in SOURCES.rglob("*.proto"))
    protoc = [sys.executable, "-m", "grpc_tools.protoc", f"--proto_path={SOURCES}"]
    environment = {
        **os.environ,
        "PYTHONPATH": str(install_tool(PROTOC, "--no-deps")),
        # For protoc-gen-mypy, because the virtual environment may not be activated.
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()]),
    }
    command = [*protoc, f"--python_out={output}", f"--mypy_out=quiet:{output}", *sources]
    if subprocess.run(command, env=environment, check=False).returncode != 0:
        raise SystemExit("protoc failed; see its output above")
    for module in output.rglob("*_pb2.py"):
        module.write_text(VERSION_CHECK.sub("", module.read_text("utf-8")), "utf-8")
    return sorted(path.relative_to(output) for path in output.rglob("*") if path.is_file())


def main() -> int:
    use_project_environment()
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing; exit 1 if outdated")
    check = parser.parse_args().check
    with tempfile.TemporaryDirectory() as scratch:
        generated = {path: (scratch / path).read_bytes() for path in generate(Path(scratch))}
    outdated = [
        path
        for path, content in generated.items()
        if not (OUTPUT / path).exists() or (OUTPUT / path).read_bytes() != content
    ]
    for path in outdated:
        if check:
            print(f"sdk/{path} is out of date: run scripts/tools/generate_proto.py")
        else:
            (OUTPUT / path).write_bytes(generated[path])
            print(f"wrote sdk/{path}")
    return 1 if check and outdated else 0


if __name__ == "__main__":
    sys.exit(main())
