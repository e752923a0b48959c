"""Starts `statehoused`, also as `python -m statehouse_server`."""

import os
import signal

# Ctrl-C while modules load: an exception would be told as a traceback, or be lost in an import.
_python_handler = signal.signal(signal.SIGINT, lambda *_: os._exit(130))

from statehouse_server.daemon import main  # noqa: E402  # the handler is set above

signal.signal(signal.SIGINT, _python_handler)

if __name__ == "__main__":
    main()
