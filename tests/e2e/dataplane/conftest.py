from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.local_reads import Rig, local_rig


@pytest.fixture
def rig(short_path: Path) -> Iterator[Rig]:
    with local_rig(short_path) as running:
        yield running
