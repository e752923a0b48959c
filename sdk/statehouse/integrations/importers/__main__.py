"""Starts `statehouse-export` and `statehouse-import`, the latter also with `python -m`."""

import os
import signal

# Exit quietly on Ctrl-C during imports: KeyboardInterrupt would print a traceback or be swallowed.
_previous_handler = signal.signal(signal.SIGINT, lambda *_: os._exit(130))

from statehouse.integrations.importers.cli import export, main  # noqa: E402  # after the handler

signal.signal(signal.SIGINT, _previous_handler)

__all__ = ["export", "main"]

if __name__ == "__main__":
    main()
