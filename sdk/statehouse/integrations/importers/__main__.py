"""Starts `statehouse-import`, also as `python -m statehouse.integrations.importers`."""

import os
import signal

# Ctrl-C while modules load: an exception would be told as a traceback, or be lost in an import.
_later = signal.signal(signal.SIGINT, lambda *_: os._exit(130))

from statehouse.integrations.importers.program import main  # noqa: E402  # the handler is set above

signal.signal(signal.SIGINT, _later)

if __name__ == "__main__":
    main()
