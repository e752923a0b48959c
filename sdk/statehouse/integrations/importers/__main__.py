"""Starts `statehouse-import`, also as `python -m statehouse.integrations.importers`."""

import os
import signal

# Exit quietly on Ctrl-C during imports: KeyboardInterrupt would print a traceback or be swallowed.
_previous_handler = signal.signal(signal.SIGINT, lambda *_: os._exit(130))

from statehouse.integrations.importers.cli import main  # noqa: E402  # the handler is set above

signal.signal(signal.SIGINT, _previous_handler)

if __name__ == "__main__":
    main()
