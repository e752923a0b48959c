"""The users of the production guide: an application, an HTTP client and two people."""

import http.client
import itertools
import ssl
import threading
import tomllib
from contextlib import closing, suppress
from pathlib import Path
from urllib.parse import urlencode

from statehouse import Statehouse
from tests.helpers.gateway import Gateway, put
from tests.helpers.waiting import eventually
from tests.helpers.workload import Writers, check_history

WAIT_S = 120.0
PAUSE_S = 0.2
CONSOLE = "https://web:8601"


def token_of(user: str) -> str:
    return tomllib.loads(Path(f"{user}.toml").read_text())["token"]


def wait_for(condition, description: str):
    def attempt():
        with suppress(ConnectionRefusedError):
            return condition()
        return None

    return eventually(attempt, timeout_s=WAIT_S, description=description)


class Person:
    """Logs in once, and keeps the cookie."""

    def __init__(self, name: str, tls: ssl.SSLContext) -> None:
        self._tls, self._cookie = tls, ""
        response = self.request("/login", token=token_of(name))
        assert response.status == 303, response.status
        self._cookie = response.headers["set-cookie"].split(";")[0]

    def request(self, path: str, **form: str) -> http.client.HTTPResponse:
        with closing(Gateway(CONSOLE, tls=self._tls).connect()) as connection:
            headers = {"cookie": self._cookie, "origin": CONSOLE}
            headers["content-type"] = "application/x-www-form-urlencoded"
            connection.request("POST" if form else "GET", path, urlencode(form) or None, headers)
            response = connection.getresponse()
            response.text = response.read().decode()
            return response


class Team:
    """Writes through the SDK and the gateway all the time, and records what is acknowledged."""

    def __init__(self) -> None:
        tls = ssl.create_default_context(cafile="tls.crt")
        self._gateway = Gateway("https://web:8600", token_of("bot"), tls=tls)
        for url in (self._gateway.url, CONSOLE):
            probe = Gateway(url, tls=tls)
            wait_for(lambda probe=probe: probe.request("/v1/health").status == 200, url)
        self._people = {name: Person(name, tls) for name in ("ada", "ben")}
        self._client = self._connect()
        self._writers = Writers(self._client, 1, pause_s=PAUSE_S)
        self._acknowledged: dict[str, int] = {}
        self._stop = threading.Event()
        self._http_writer = threading.Thread(target=self._write_over_http, daemon=True)
        self._writers.start()
        self._http_writer.start()

    def _connect(self) -> Statehouse:
        return Statehouse("n1:50051,n2:50051,n3:50051", timeout=60, token=token_of("bot"))

    def _write_over_http(self) -> None:
        for key in map(str, itertools.count()):
            if self._stop.wait(PAUSE_S):
                return
            response = self._gateway.request("commit", {"operations": [put("http", key, key)]})
            if response.status == 200:
                self._acknowledged[key] = response.body["commit_ts"]

    def works(self) -> None:
        """Every client is served again, without having been restarted."""
        for name, count in (
            ("the application", lambda: self._writers.acknowledged_count),
            ("the gateway", lambda: len(self._acknowledged)),
        ):
            before = count()
            wait_for(lambda count=count, before=before: count() > before, f"a write by {name}")
        self._browse()

    def _browse(self) -> None:
        for name, person in self._people.items():

            def sees_data(person=person) -> bool:
                response = person.request("/agents")
                return response.status == 200 and "workload" in response.text

            wait_for(sees_data, f"the console of {name}")

    def edits(self) -> None:
        """Each person has their own permissions, and a change records their name."""
        path = "/change?do=write&id=notes&key=todo"
        form = {"value": "1", "reason": "test", "version": "0", "served_at": "0"}
        assert self._people["ben"].request(path, **form).status != 303
        assert self._people["ada"].request(path, **form).status == 303
        (event,) = self._client.replay("notes")
        assert (event.user, event.metadata.actor) == ("ada", "ada")

    def stops(self) -> None:
        self._stop.set()
        self._writers.stop()
        self._http_writer.join()
        self._client.close()

    def lost_nothing(self) -> None:
        with self._connect() as client:
            check_history(client, self._writers.outcomes)
            stored = {event.operations[0].key: event.commit_ts for event in client.replay("http")}
        assert self._acknowledged.items() <= stored.items()
        read = {"agent_id": "http", "key": max(self._acknowledged)}
        wait_for(lambda: self._gateway.request("state/get", read).status == 200, "the gateway")
        self._browse()

    def is_monitored(self, logs: str) -> None:
        for port, server in ((9465, "gateway"), (9466, "console")):
            metrics = Gateway(f"http://web:{port}").request("/metrics").body.decode()
            assert f'server="{server}",status="200"' in metrics
        for user in ("bot", "ada", "ben"):
            assert f'"user": "{user}"' in logs
            assert token_of(user) not in logs
