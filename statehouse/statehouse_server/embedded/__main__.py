"""Entry point of the node that `Statehouse("./directory")` starts. Not for direct use.

The arguments are the directory, the client's version, and the seconds to wait for the lock.
"""

import os
import sys

if __name__ == "__main__":
    # Detach, so that the client's process has no child to reap: the node may outlive it.
    if os.fork():
        os._exit(0)

    from statehouse_server.embedded.startup import main

    main(sys.argv[1], sys.argv[2], float(sys.argv[3]), os.environ)
