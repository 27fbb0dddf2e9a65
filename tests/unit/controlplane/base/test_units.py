"""The sizes that users type."""

import pytest

from controlplane.base.units import parse_bytes


@pytest.mark.parametrize(
    "text", ["1.5T", "1.5TiB", "1.5 TiB", "1.5tib", "1649.267441664GB", "1536Gi", "1649267441664"]
)
def test_spellings_of_one_size(text: str) -> None:
    assert parse_bytes(text) == 3 << 39


@pytest.mark.parametrize("text", ["", "T", "1.5", "1,5T", "-1G", "1e3", "nan", "5iB", "1GG", "9" * 100])
def test_other_text_is_not_a_size(text: str) -> None:
    assert parse_bytes(text) is None


def test_size_from_a_data_sheet_is_decimal() -> None:
    assert parse_bytes("3.84TB") == 3_840_000_000_000
