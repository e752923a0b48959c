"""Entry point of `statehousectl` and `python -m statehouse.cli`."""

import gc
import os
import signal

# A KeyboardInterrupt during imports would print a traceback, or be swallowed by an import.
_previous_handler = signal.signal(signal.SIGINT, lambda *_: os._exit(130))
# By default gRPC logs every failed connection attempt.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
# Imports create many objects and no garbage, so the default of 700 only examines them repeatedly.
gc.set_threshold(50_000)

from statehouse.cli.main import main  # noqa: E402  # the handler is set above

signal.signal(signal.SIGINT, _previous_handler)

if __name__ == "__main__":
    main()
