"""Collects the document that `akv status --json` prints (docs/reference/json.md#akv-status)."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

from clustercli.call import CallError
from clustercli.render.health import STATUS_REQUESTS, status_document
from clustercli.render.traffic import Document
from clustercli.session import CHECK_SECONDS, READ_SECONDS, Session


def fetch_status(session: Session) -> Document:
    """Query a server or a cluster host. The calls run concurrently, because a hung process delays each call.

    Only the alarms are required. If another call fails, as it does in a cluster without a quorum, the
    document lists the error and leaves that part unknown.

    Raises:
        CallError: The target did not list its alarms.
    """

    def call(name: str, action: str | None = None) -> Any:
        seconds = CHECK_SECONDS if name == "checks" else READ_SECONDS
        return session.call(action, STATUS_REQUESTS[name], seconds)

    # Ask for the alarms first, so that an unresponsive server costs only the shortest deadline.
    responses = {"alarms": call("alarms", "status")}
    errors = []
    with ThreadPoolExecutor() as pool:
        calls = {name: pool.submit(call, name) for name in STATUS_REQUESTS.keys() - responses.keys()}
    for name, result in calls.items():
        try:
            responses[name] = result.result()
        except CallError as error:
            errors.append(str(error))
    return status_document(responses, errors)
