"""Coverage-guided fuzzing of one target: ``python -m tests.fuzz.run TARGET SECONDS [SEED]``.

Prints libFuzzer's output and exits with 0 if nothing was found. To reproduce a finding, pass the
path of the saved input instead of SECONDS.
"""

import sys
import tempfile
from pathlib import Path

import atheris

with atheris.instrument_imports(
    include=["statehouse", "statehouse_cluster", "statehouse_server"], enable_loader_override=False
):
    from tests.fuzz.targets import TARGETS, seeds

RSS_MIB_MAX = 1024
INPUT_S_MAX = 10
"""Detects hangs even on a busy machine. A slow decoder shows up as a low input count."""
INPUT_BYTES_MAX = 65536


def main() -> None:
    name, seconds_or_path = sys.argv[1], sys.argv[2]
    target = TARGETS[name]
    if not seconds_or_path.isdigit():
        target(Path(seconds_or_path).read_bytes())
        return
    corpus = Path(tempfile.mkdtemp(prefix=f"fuzz-{name}-"))
    for number, seed in enumerate(seeds()[name]):
        (corpus / f"seed-{number}").write_bytes(seed)
    options = [
        sys.argv[0],
        f"-max_total_time={seconds_or_path}",
        f"-rss_limit_mb={RSS_MIB_MAX}",
        f"-timeout={INPUT_S_MAX}",
        f"-max_len={INPUT_BYTES_MAX}",
        f"-artifact_prefix={corpus}/",
        "-print_final_stats=1",
        f"-seed={sys.argv[3] if len(sys.argv) > 3 else 0}",
        str(corpus),
    ]
    atheris.Setup(options, target)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
