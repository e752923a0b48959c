"""Starts `statehousectl`, also as `python -m statehouse.cli`."""

import os
import signal

# Ctrl-C while modules load: an exception would be told as a traceback, or be lost in an import.
_later = signal.signal(signal.SIGINT, lambda *_: os._exit(130))
# gRPC writes lines of its own about each connection that fails.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")

from statehouse.cli.main import main  # noqa: E402  # the handler is set above

signal.signal(signal.SIGINT, _later)

if __name__ == "__main__":
    main()
