"""Uploads survive a bucket that hesitates. The bucket is a stand-in with each provider's rules."""

import json
import os
import signal
import socket
import subprocess
import sys
import threading
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote

import pytest
from statehouse._shared.backup import object_store
from statehouse._shared.backup.object_store import AccessDeniedError, ObjectPath, ObjectStoreError
from statehouse_platform import IS_POSIX

from statehouse import Statehouse
from tests.fixtures import nodes
from tests.helpers import forking
from tests.helpers.waiting import eventually

FIRST_REQUESTS = 11
"""obstore's default, with which the first request is tried."""


class Handler(BaseHTTPRequestHandler):
    def answer(self):
        bucket, path = self.server, unquote(self.path)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        bucket.requests.append((self.command, self.headers))
        status = bucket.faults.pop(0) if bucket.faults else None
        if status == "silence":
            bucket.stopped.wait()
            return
        if status is None:
            status = self.put(path, body) if self.command == "PUT" else 403
        self.send_response(status)
        self.send_header("ETag", '"1"')
        self.send_header("Content-Length", "0")
        self.end_headers()

    def put(self, path, body):
        conditions = self.headers["If-None-Match"], self.headers["x-goog-if-generation-match"]
        if path in self.server.objects and any(conditions):
            return 412
        if path in self.server.objects and not self.server.may_replace:
            return 403
        self.server.objects[path] = body
        return 200

    do_HEAD = do_GET = do_PUT = answer

    def log_message(self, *_):
        pass


@pytest.fixture
def bucket(monkeypatch, tmp_path):
    """A bucket whose keys may only write. `faults` has its answers to the next requests."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.objects, server.requests, server.faults = {}, [], []
    server.may_replace, server.stopped = True, threading.Event()
    url = f"http://127.0.0.1:{server.server_port}"
    key = {"gcs_base_url": url, "disable_oauth": True}
    key |= {"client_email": "", "private_key": "", "private_key_id": ""}
    (tmp_path / "key.json").write_text(json.dumps(key))
    for name in [name for name in os.environ if name.startswith(("AWS_", "GOOGLE_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("GOOGLE_SERVICE_ACCOUNT", f"{tmp_path}/key.json")
    monkeypatch.setenv("AWS_ENDPOINT", url)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    threading.Thread(target=server.serve_forever, args=(0.01,)).start()
    yield server
    server.stopped.set()
    server.shutdown()
    server.server_close()


def upload(url, data):
    with ObjectPath.from_url(url).upload() as file:
        file.write(data)


@pytest.mark.extended
def test_bucket_that_is_busy_for_longer_than_the_default_retries(bucket):
    bucket.faults = [503] * (FIRST_REQUESTS + 2) + [None, None] + [503] * 12
    upload("s3://backups/a", b"data")
    assert (bucket.objects, bucket.faults) == ({"/backups/a": b"data"}, [])


@pytest.mark.parametrize("earlier_requests", [0, 1])
def test_request_without_an_answer_is_sent_again(bucket, monkeypatch, earlier_requests):
    monkeypatch.setattr(object_store, "_SMALL_TIMEOUT", timedelta(seconds=1))
    path = ObjectPath.from_url("s3://backups/erasures")
    bucket.faults = [None] * earlier_requests + ["silence"]
    path.child("1").write_bytes(b"1")
    path.child("2").write_bytes(b"2")
    assert list(bucket.objects.values()) == [b"1", b"2"]


def test_wrong_key_is_not_retried(bucket):
    bucket.faults = [403]
    with pytest.raises(AccessDeniedError):
        ObjectPath.from_url("s3://backups/a").write_bytes(b"data")
    assert len(bucket.requests) == 1


def test_pasted_prefix_and_key_work_and_uploads_have_a_checksum(bucket, monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key\n")
    upload(" s3://backups/prod/\n/a", b"data")
    assert bucket.objects == {"/backups/prod/a": b"data"}
    puts = [headers for command, headers in bucket.requests if command == "PUT"]
    assert all(headers["x-amz-checksum-sha256"] for headers in puts)
    assert all("Credential=key/" in headers["Authorization"] for headers in puts)


@pytest.mark.parametrize("may_replace", [False, True])
def test_keys_that_cannot_read_store_a_backup_and_replace_none(bucket, may_replace):
    bucket.may_replace = may_replace
    bucket.objects["/backups/by-other-keys"] = b"old"
    upload("gs://backups/a", b"first")
    for name in ("a", "by-other-keys"):
        with pytest.raises(ObjectStoreError):
            upload(f"gs://backups/{name}", b"second")
    assert bucket.objects["/backups/a"] == b"first"
    assert bucket.objects["/backups/by-other-keys"] == b"old"


@pytest.mark.extended
@pytest.mark.timeout(60)
@pytest.mark.parametrize("size_bytes", [1, 2 * 1024 * 1024])
def test_wrong_endpoint_is_not_retried_for_minutes(bucket, monkeypatch, size_bytes):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("AWS_ENDPOINT", f"http://127.0.0.1:{closed.getsockname()[1]}")
        with pytest.raises(ObjectStoreError, match="error sending request"):
            ObjectPath.from_url("s3://backups/a").write_bytes(bytes(size_bytes))


# The log covers all namespaces, so other tests' erasures must not be in it.
server = nodes.server


@pytest.fixture
def start(server):
    """Start a command in its own process, which a signal can reach."""
    processes = []

    def started(*words):
        command = [sys.executable, "-m", "statehouse.cli", "--url", server.url, *words]
        # A shell's background job ignores SIGINT, and so would its children.
        previous = signal.signal(signal.SIGINT, signal.default_int_handler)
        try:
            processes.append(forking.start(command, stderr=subprocess.PIPE, text=True))
        finally:
            signal.signal(signal.SIGINT, previous)
        return processes[-1]

    yield started
    for process in processes:
        process.kill()
        process.communicate()


@pytest.mark.extended
@pytest.mark.skipif(not IS_POSIX, reason="sends SIGINT")
@pytest.mark.parametrize(
    ("words", "answered_requests"),
    [(["erasures", "--follow"], 0), (["backup"], 3)],
    ids=["small request", "upload"],
)
def test_ctrl_c_stops_a_command_that_waits_for_the_bucket(bucket, start, words, answered_requests):
    bucket.faults = [None] * answered_requests + ["silence"]
    process = start(*words, "s3://backups/a")
    eventually(lambda: not bucket.faults)
    process.send_signal(signal.SIGINT)
    assert process.wait(10) == 130


@pytest.mark.extended
@pytest.mark.timeout(60)
def test_follower_reports_a_busy_bucket_within_seconds_and_catches_up(bucket, start, server):
    process = start("erasures", "--follow", "s3://backups/log")
    eventually(lambda: bucket.objects)
    bucket.faults = [503] * 1000
    with Statehouse(server.url) as client:
        client.put("busy-bucket", "message", "private")
        client.erase("busy-bucket", everything=True, reason="request 7", timeout=0)
    assert "not exported, retrying" in process.stderr.readline()
    bucket.faults = []
    eventually(lambda: any(b"busy-bucket" in data for data in list(bucket.objects.values())))
