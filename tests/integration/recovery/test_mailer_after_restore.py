"""The worker of docs/sdk/watches.md mails every order, although a restore reuses commit numbers."""

import sys
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

from statehouse.errors import WatchTimeoutError

from statehouse import Statehouse
from tests.helpers import forking


def run(module, *arguments):
    command = [sys.executable, "-P", "-m", module, *map(str, arguments)]
    forking.run(command, capture_output=True, check=True)


def test_a_new_order_does_not_get_the_idempotency_key_of_a_lost_one(tmp_path):
    page = (Path(__file__).parents[3] / "docs/sdk/watches.md").read_text("utf-8")
    (code,) = [block for block in page.split("```") if "def run_mailer" in block]
    recipe, delivered = {}, {}
    exec(code.removeprefix("python"), recipe)
    recipe["signal"] = Mock()  # The worker must not take over the SIGTERM of the tests.

    def send_mail(order, idempotency_key):
        delivered.setdefault(idempotency_key, order)

    def order_and_mail(client, customer):
        commit_ts = client.put("shop", f"order/{customer}", customer)
        with suppress(WatchTimeoutError):
            recipe["run_mailer"](client, send_mail, timeout=0)
        return commit_ts

    old, new, backup = (tmp_path / name for name in ("old", "new", "nightly.backup"))
    with Statehouse(old) as client:
        client.put("shop", "order/ada", "ada")
        run("statehouse.cli", "--url", old, "backup", backup)
        lost_at = order_and_mail(client, "bob")
    run("statehouse_server", "restore", backup, "--data", new, "--no-erasures")
    with Statehouse(new) as client:
        assert order_and_mail(client, "cyd") == lost_at
    assert list(delivered.values()) == ["ada", "bob", "cyd"]
