#!/usr/bin/env bash
# Run the agent in the project's environment. Needs a cluster (scripts/local_cluster.py start).
# Arguments are passed to agent.py. Without any, it runs interactively.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
python=$here/../../.venv/bin/python
[ -x "$python" ] || python=python3
exec "$python" "$here/agent.py" "$@"
