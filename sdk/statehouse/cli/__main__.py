"""Entry point of `statehousectl` and `python -m statehouse.cli`."""

import gc
import os
import signal

# A KeyboardInterrupt during imports would print a traceback, or be swallowed by an import.
_previous_handler = signal.signal(signal.SIGINT, lambda *_: os._exit(130))
# By default gRPC logs every failed connection attempt.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")

# Imports create many objects and no garbage, so the first collection waits until they are done.
# Most commands end before it. A server then returns to the usual pace.
_usual_thresholds = gc.get_threshold()
gc.set_threshold(100_000)
gc.callbacks.append(lambda *_: gc.set_threshold(*_usual_thresholds))

from statehouse.cli.main import main  # noqa: E402  # the handler is set above

signal.signal(signal.SIGINT, _previous_handler)

if __name__ == "__main__":
    main()
