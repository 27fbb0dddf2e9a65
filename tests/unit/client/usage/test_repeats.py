"""The detection of traffic that a cache cannot help."""

import pytest
from akv_client.usage.repeats import Repeats


@pytest.mark.parametrize(
    ("prompts", "short", "unrepeated"),
    [
        ("s", 0, 0),
        ("ss", 2, 0),
        ("ssnn", 0, 0),
        ("n" * 4, 0, 0),
        ("n" * 5, 0, 5),
        ("n" * 8 + "c", 0, 0),
        ("n" * 8 + "e", 0, 0),
        ("nc" * 10 + "s" * 19, 0, 0),
        ("nc" * 10 + "s" * 20, 20, 0),
        ("nc" * 500 + "n" * 99, 0, 0),
        ("nc" * 500 + "n" * 100, 0, 100),
    ],
    ids=lambda value: f"{value[-3:]}-of-{len(value)}" if isinstance(value, str) else None,
)
def test_runs_of_useless_prompts_are_reported(prompts: str, short: int, unrepeated: int) -> None:
    """A prompt is short (s), new (n), cached (c), or a repeat of the first that was evicted (e)."""
    repeats = Repeats()
    for number, kind in enumerate(prompts):
        if kind == "s":
            repeats.add_short()
        else:
            repeats.add_long(0 if kind == "e" else number, was_cached=kind == "c")
    assert (repeats.short_prompts, repeats.unrepeated_prompts) == (short, unrepeated)
