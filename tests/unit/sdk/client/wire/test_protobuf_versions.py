"""The client works with every supported protobuf release, including older ones.

Each is installed in its own directory, which comes first on the import path.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[5]

ROUND_TRIP_SCRIPT = """
import asyncio
import google.protobuf
from statehouse_proto.v2 import common_pb2 as common, state_pb2 as state
from statehouse_proto.services import CLUSTER_SERVICE, STATE_SERVICE, V1_SERVICE, methods
import statehouse
from statehouse._client.transport import status_codes
from statehouse._values import codec
from statehouse._client.wire import decode

assert google.protobuf.__version__.startswith(VERSION), google.protobuf.__version__
request = state.CommitRequest(txn_id="t")
value = {"n": 2**53 + 1, "deep": [{"x": [1.5, None, "\\u00e4"]}]}
stored = common.Value(json=codec.encode(value).data)
request.operations.append(state.Operation(namespace="n", agent_id="a", key="k", value=stored))
request.op_id.sequence = 7
request.metadata.extra["x"] = "y"
parsed = state.CommitRequest.FromString(request.SerializeToString())
assert parsed == request
assert decode.value_of(parsed.operations[0].value) == value
assert decode.metadata_of(parsed.metadata).extra == {"x": "y"}
assert parsed.operations[0].value.WhichOneof("kind") == "json"
assert set(status_codes.REASONS) == set(common.Reason.values()) - {0}
assert decode._enum_name(common.ErrorDetails(reason=3), "reason") == "not_leader"
for service in (V1_SERVICE, STATE_SERVICE, CLUSTER_SERVICE):
    for method in methods(service).values():
        assert method.request().SerializeToString() == b""
with statehouse.Statehouse("127.0.0.1:1", timeout=0.2) as client:
    try:
        client.health()
    except statehouse.ConnectionError as error:
        print("no connection" in str(error))

async def check_async_client():
    async with statehouse.AsyncStatehouse("127.0.0.1:1", timeout=0.2) as client:
        try:
            await client.health()
        except statehouse.ConnectionError as error:
            print("no connection" in str(error))

asyncio.run(check_async_client())
"""


@pytest.mark.slow
@pytest.mark.parametrize("version", ["5.29", "6.31", "6.33"])
def test_works_with_each_protobuf_release(version, tmp_path):
    install = [sys.executable, "-m", "pip", "install", "-q", "--no-deps", "--target", tmp_path]
    subprocess.run([*install, f"protobuf=={version}.*"], check=True)
    # Takes precedence over this environment's protobuf.
    paths = [str(tmp_path), *(str(ROOT / directory) for directory in ("sdk", "proto"))]
    output = subprocess.run(
        [sys.executable, "-W", "error", "-c", f"VERSION = {version!r}\n{ROUND_TRIP_SCRIPT}"],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(paths)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert output.stdout.split() == ["True", "True"], output.stderr


def test_importing_is_quiet_and_leaves_the_warning_filters_alone():
    code = """
import warnings
import grpc
from google.protobuf import runtime_version

# As protobuf 6.31 does.
runtime_version.ValidateProtobufRuntimeVersion = lambda *call: warnings.warn(call[-1])
warnings.filterwarnings("error", "statehouse_proto/")
filters = list(warnings.filters)
from statehouse import Statehouse
import statehouse_proto.services
assert warnings.filters == filters
"""
    output = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert output.returncode == 0, output.stderr


def test_works_with_the_installed_protobuf():
    import google.protobuf

    code = f"VERSION = {google.protobuf.__version__!r}\n{ROUND_TRIP_SCRIPT}"
    output = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=False
    )
    assert output.stdout.split() == ["True", "True"], output.stderr
