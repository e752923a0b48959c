"""Entry point of `statehoused` and `python -m statehouse_server`."""

import os
import signal
import sys

from statehouse_platform import IS_POSIX, NODE_NEEDS_POSIX

if not IS_POSIX:
    sys.exit(f"statehoused: {NODE_NEEDS_POSIX}")

# A KeyboardInterrupt during imports would print a traceback, or be swallowed.
_python_handler = signal.signal(signal.SIGINT, lambda *_: os._exit(130))

from statehouse_server.daemon import main  # noqa: E402  # the handler is set above

signal.signal(signal.SIGINT, _python_handler)

if __name__ == "__main__":
    main()
