from collections.abc import Iterator

import pytest

from tests.support.model_table.checker import Checker, start_checker


@pytest.fixture(scope="session")
def checker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Checker]:
    with start_checker(tmp_path_factory.mktemp("models")) as checker:
        yield checker
