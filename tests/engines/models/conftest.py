from collections.abc import Iterator

import pytest

from tests.support.model_table.prover import Prover, start_prover


@pytest.fixture(scope="session")
def prover(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Prover]:
    with start_prover(tmp_path_factory.mktemp("models")) as prover:
        yield prover
