"""The engine container of the test pods: writes, reads and verifies blocks, controlled over HTTP.

A block's content follows from its key, so every pod can verify what any other has written.

    /health       the totals so far, which are also printed on SIGTERM
    /put/NAME     writes the prompt NAME and returns the number of blocks stored
    /get/NAME     reads it and returns the number of hits
    /start-load   keeps reading prompts that all pods share, and writing those that miss
    /stop-load    pauses that
"""

from __future__ import annotations

import hashlib
import json
import os
import random
import signal
import threading
import time
import traceback
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import akv_client

BLOCKS = 8
BLOCK_BYTES = 64 << 10
PORT = 8000


def block_keys(prompt: str) -> list[str]:
    return [f"{prompt}/{index}" for index in range(BLOCKS)]


def content(key: str) -> bytes:
    digest = hashlib.sha512(key.encode()).digest()
    return digest * (BLOCK_BYTES // len(digest))


class Engine:
    def __init__(self) -> None:
        self._client = akv_client.connect(namespace="test")
        self._region = self._client.allocate(BLOCK_BYTES)
        self._lock = threading.Lock()
        self.loaded = threading.Event()
        self.totals = dict.fromkeys(("stored", "hits", "misses", "wrong", "errors"), 0)

    def put(self, prompt: str) -> int:
        keys = block_keys(prompt)
        with self._lock:
            stored = self._client.put(keys, [content(key) for key in keys]).count(akv_client.Status.OK)
            self.totals["stored"] += stored
        return stored

    def get(self, prompt: str) -> int:
        """Read the first block directly into registered memory, and the others through the arena."""
        keys = block_keys(prompt)
        buffers = [self._region.view, *(memoryview(bytearray(BLOCK_BYTES)) for _ in keys[1:])]
        with self._lock:
            results = self._client.get(keys, buffers)
            hits = [index for index, result in enumerate(results) if result.status is akv_client.Status.OK]
            self.totals["wrong"] += sum(bytes(buffers[index]) != content(keys[index]) for index in hits)
            self.totals["hits"] += len(hits)
            self.totals["misses"] += BLOCKS - len(hits)
        return len(hits)

    def generate_load(self) -> None:
        while self.loaded.wait():
            # Prompt names come from the last ten seconds, so that there are always new prompts to write.
            prompt = f"load-{int(time.time()) - random.randrange(10)}"
            try:
                if self.get(prompt) < BLOCKS:
                    self.put(prompt)
            except Exception:  # noqa: BLE001 - any exception would have failed a real engine's request
                traceback.print_exc()
                self.totals["errors"] += 1
            time.sleep(0.1)


def main() -> None:
    engine = Engine()
    threading.Thread(target=engine.generate_load, daemon=True).start()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            reply: object = engine.totals
            match self.path.split("/")[1:]:
                case ["put", prompt]:
                    reply = engine.put(prompt)
                case ["get", prompt]:
                    reply = engine.get(prompt)
                case ["start-load"]:
                    engine.loaded.set()
                case ["stop-load"]:
                    engine.loaded.clear()
            self.send_response_only(200)
            self.end_headers()
            self.wfile.write(json.dumps(reply).encode())

    def terminate(*_: object) -> None:
        print(json.dumps(engine.totals | {"stored_at_exit": engine.put(f"exit-{time.time()}")}), flush=True)
        os._exit(0)

    signal.signal(signal.SIGTERM, terminate)
    ThreadingHTTPServer(("", PORT), Handler).serve_forever()


if __name__ == "__main__":
    main()
