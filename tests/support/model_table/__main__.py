"""Walks vLLM's registry, and writes the manual's table."""

import sys

from tests.support.model_table.checker import start_checker
from tests.support.model_table.results import LayoutCheckError
from tests.support.model_table.table import PAGE, render
from tests.support.model_table.walk import DIRECTORY, walk


def main() -> None:
    with start_checker(DIRECTORY / "logs") as checker:
        try:
            results = walk(checker)
        except LayoutCheckError as error:
            sys.exit(str(error))
    PAGE.write_text(render(results))
    print(f"wrote {PAGE}")


if __name__ == "__main__":
    main()
