"""Keeps the last plan in `state_dir`, so that a restarted gateway can serve while etcd is down."""

from __future__ import annotations

import asyncio
from pathlib import Path

from google.protobuf import json_format

from akv.v1 import plan_pb2
from controlplane.base.backoff import Backoff
from controlplane.base.disk_errors import write_failure
from controlplane.base.files import read_bounded, write_atomically
from controlplane.base.logging import get_logger
from controlplane.gateway.dataplane import plan_from_message, plan_to_message
from controlplane.model.namespace_names import MAX_PLAN_BYTES
from controlplane.model.plan import GatewayPlan
from controlplane.model.slots import LAYOUT_VERSION

PLAN_FILE = "plan.json"

log = get_logger("gateway")


class SavedPlan:
    """Loads and saves the plan file. Failures are only logged, because the gateway works without the file."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / PLAN_FILE
        self._text = ""
        self._dirty = asyncio.Event()

    def load(self) -> GatewayPlan | None:
        """Return the saved plan, or None if it is missing or unusable."""
        try:
            return _parse(read_bounded(self._path, MAX_PLAN_BYTES))
        except FileNotFoundError:
            return None
        except (OSError, ValueError, OverflowError, json_format.ParseError) as error:
            log.warning("Saved plan ignored", path=str(self._path), error=str(error))
            return None

    def save(self, plan: GatewayPlan) -> None:
        """Queue the plan for `run` to write, so that a slow disk does not delay applying the plan."""
        self._text = json_format.MessageToJson(plan_to_message(plan, 0), preserving_proto_field_name=True)
        self._dirty.set()

    async def run(self) -> None:
        """Write the latest plan after each `save`, until cancelled."""
        backoff = Backoff(1.0, 60.0)
        is_failing = False
        while True:
            await self._dirty.wait()
            self._dirty.clear()
            try:
                await asyncio.to_thread(write_atomically, self._path, self._text, 0o600)
                backoff.reset()
                is_failing = False
            except OSError as error:
                if not is_failing:
                    log.warning("Plan can't be saved", error=write_failure(self._path, error))
                is_failing = True
                self._dirty.set()
                await asyncio.sleep(backoff.next())


def _parse(data: bytes) -> GatewayPlan:
    # Ignore unknown fields, because after a rollback the file may have been written by a newer release.
    message = json_format.Parse(data, plan_pb2.Plan(), ignore_unknown_fields=True)
    plan = plan_from_message(message)
    if plan.layout_version != LAYOUT_VERSION or plan.fingerprint != message.fingerprint:
        raise ValueError("its layout version or fingerprint does not match")
    return plan
