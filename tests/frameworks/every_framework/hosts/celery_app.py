"""A Celery application with a module-level client. WARM_UP makes it connect on import."""

import os

from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded
from statehouse.errors import ForkedProcessError

from statehouse import Statehouse

app = Celery(broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"])
client = Statehouse(timeout=20)
if os.environ.get("WARM_UP"):
    client.put("worker", "started", True)


@app.task(name="count")
def count():
    try:
        client.increment("worker", "tasks")
    except ForkedProcessError as error:
        return str(error)
    return "ok"


@app.task(name="replay until the limit", soft_time_limit=0.5, time_limit=30)
def replay_until_the_limit():
    try:
        while True:
            list(client.replay("worker"))
    except SoftTimeLimitExceeded:
        return len(list(client.replay("worker")))
