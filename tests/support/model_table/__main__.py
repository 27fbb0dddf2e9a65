"""Walks vLLM's registry, and writes the manual's table and the client's list of proven architectures."""

import sys

from tests.support.model_table.prover import start_prover
from tests.support.model_table.results import NotProvenError
from tests.support.model_table.table import render
from tests.support.model_table.walk import DIRECTORY, walk


def main() -> None:
    with start_prover(DIRECTORY / "logs") as prover:
        try:
            results = walk(prover)
        except NotProvenError as error:
            sys.exit(str(error))
    for file, text in render(results).items():
        file.write_text(text)
        print(f"wrote {file}")


if __name__ == "__main__":
    main()
