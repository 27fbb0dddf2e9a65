"""The Helm hook that refuses a rolling update while a storage pod is down.

A StatefulSet with parallel pod management replaces its pods from the highest ordinal down. Before stopping a
pod, the controller waits for the pods with higher ordinals, but ignores lower ordinals and the
PodDisruptionBudget (kubernetes/kubernetes#96218). This program queries each pod's readiness probe directly,
because the API server detects a lost node only after about a minute.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections.abc import Sequence
from http import HTTPStatus

import aiohttp

PROBE_SECONDS = 3.0
RETRY_SECONDS = 1.0
# The observation must last longer than an etcd election, during which no pod is ready.
OBSERVE_SECONDS = 15.0


async def find_blockers(urls: Sequence[str], seconds: float = OBSERVE_SECONDS) -> list[str]:
    """Return the URLs of the unready pods that an update would reach only after stopping a working pod.

    An unready pod with a higher ordinal than every working pod is not returned, so that an upgrade can add or
    repair that pod.

    Args:
        urls: The URL of each pod's readiness probe, by ordinal.
        seconds: The maximum time to wait for all pods to become ready.
    """
    deadline = time.monotonic() + seconds
    worked: set[int] = set()
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=PROBE_SECONDS)) as session:
        while True:
            ready = await asyncio.gather(*(_is_ready(session, url) for url in urls))
            worked.update(ordinal for ordinal in range(len(urls)) if ready[ordinal])
            if all(ready) or time.monotonic() >= deadline:
                break
            await asyncio.sleep(RETRY_SECONDS)
    return [urls[ordinal] for ordinal in range(max(worked, default=0)) if not ready[ordinal]]


async def _is_ready(session: aiohttp.ClientSession, url: str) -> bool:
    try:
        async with session.get(url) as response:
            return response.status == HTTPStatus.OK
    except (aiohttp.ClientError, TimeoutError):
        return False


def main() -> None:
    parser = argparse.ArgumentParser(description="Refuse a rolling update while a storage pod is down.")
    parser.add_argument("--installed", required=True, help="checksum of the installed pod template")
    parser.add_argument("--new", required=True, help="checksum of the new pod template")
    parser.add_argument("urls", nargs="+", metavar="URL", help="readiness probe of each pod, by ordinal")
    arguments = parser.parse_args()
    if arguments.installed == arguments.new:
        return
    if blockers := asyncio.run(find_blockers(arguments.urls)):
        sys.exit(
            "upgrade refused: it would stop a working storage pod while these pods are not ready: "
            f"{', '.join(blockers)}. Bring them back or replace their nodes first; see "
            "docs/cluster/kubernetes.md. Nothing was changed."
        )


if __name__ == "__main__":
    main()
