"""Reads a JSON list of engine flags from stdin, and writes their plans to the file in its argument."""

import json
import sys
from pathlib import Path

from bench.vllm.emulated import hopper


def main() -> None:
    hopper.install()
    from tests.support.vllm_planner.plan import plan

    Path(sys.argv[1]).write_text(json.dumps([plan(flags) for flags in json.load(sys.stdin)]))


if __name__ == "__main__":
    main()
