"""The combined test's step for idempotency keys; see combined_steps.py."""

import json
from typing import NamedTuple

from statehouse_server.core.model import Committed

from statehouse import errors
from tests.oracle import writing
from tests.oracle.combined_checks import TEXT, check
from tests.oracle.sdk_model import identity

KEYS = "pqrstu"
"""Few, so that most calls are repeats, and both users use the same ones."""
COUNTER_KEY = "n/1"


class Use(NamedTuple):
    """The write that used a key. It is an increment if `text` is empty."""

    agent: str
    text: str
    commit_ts: int
    result: int


def write_once(steps, agent):
    """Writes with an idempotency key, or repeats the write that has used it."""
    client, key = steps.client(agent), steps.random.choice(KEYS)
    name = "limited" if client is steps.limited else "admin", key
    use = steps.model.idempotency_keys.get(name)
    if use is not None:
        steps.log("repeat", *name, use)
        _repeat(steps, client, key, use)
        return
    text = steps.text() if steps.chance(0.6) else ""
    steps.log("write once", *name, agent, text)
    operation = writing.write("m", json.dumps(text).encode(), agent=agent)
    first = steps.model.commit(operation if text else writing.add(COUNTER_KEY, 3, agent=agent))
    if not isinstance(first, Committed):
        steps.attempt(lambda: _write(client, key, agent, text), [errors.NotAnIntegerError])
        return
    result = first.commit_ts if text else first.results[0].number
    check("the result of a keyed write", _write(client, key, agent, text), result)
    steps.model.idempotency_keys[name] = Use(agent, text, first.commit_ts, result)
    steps.counts["keyed write"] += 1


def _write(client, key, agent, text):
    if text:
        return client.put(agent, "m", text, idempotency_key=key)
    return client.increment(agent, COUNTER_KEY, 3, idempotency_key=key)


def _repeat(steps, client, key, use):
    model = steps.model
    version = next(v for v in model.versions if v.commit_ts == use.commit_ts)
    may_be_gone = version.erased or identity(version) in model.trimmable
    if version.erased:
        steps.sent_after_erasure.update(TEXT.findall(use.text))
    done, reused = errors.AlreadyCommittedError, errors.IdempotencyKeyError

    def outcome(call):
        try:
            return call()
        except (done, reused) as error:
            check("the commit in the error", error.commit_ts, use.commit_ts)
            return type(error)

    def check_outcome(subject, call, if_present, if_gone):
        actual = outcome(call)
        is_gone = version.erased or (may_be_gone and actual == if_gone)
        check(subject, actual, if_gone if is_gone else if_present)

    check_outcome(
        "a repeat",
        lambda: _write(client, key, use.agent, use.text),
        use.result,
        use.result if use.text else done,
    )
    if use.text:
        # Once the value is gone, nothing may tell a right guess from a wrong one.
        check_outcome("a guess", lambda: _write(client, key, use.agent, "?"), reused, use.result)
    check("a delete", outcome(lambda: client.delete(use.agent, "k", idempotency_key=key)), reused)
    check("transact", outcome(lambda: client.transact(lambda _: 1 / 0, idempotency_key=key)), done)
    check("the last commit", steps.admin.head().commit_ts, model.commit_ts)
    steps.counts["keyed repeat"] += 1
