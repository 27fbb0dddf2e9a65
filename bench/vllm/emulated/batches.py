"""Scales the connector's batches down with the emulated blocks."""

from __future__ import annotations

from unittest.mock import patch

from akv_client.transfer import card_queue, rate

_SIZES = (
    (rate, "MIN_WINDOW"),
    (rate, "MAX_WINDOW"),
    (card_queue, "MIN_WINDOW"),
    (card_queue, "_MAX_BATCH_BYTES"),
)


def scale_batches(scale: float) -> None:
    """Make this process's connectors send as many requests as they would for blocks of the real size.

    Args:
        scale: Real bytes per emulated byte.
    """
    for module, name in _SIZES:
        patch.object(module, name, round(getattr(module, name) / scale)).start()
