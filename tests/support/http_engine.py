"""A small HTTP server that stands in for an inference engine in supervision tests.

GET  /health          200 after --warm-up seconds, 503 before
GET  /environment     PID, arguments and environment
POST /v1/completions  responds after ?seconds=N, or with 503 while draining
POST /drain           202 while requests are in flight, then 200
POST /fail-health     makes /health return 500
POST /log             responds after it has written ?lines=N lines of about 90 bytes
POST /crash, /abort   exits with code 41, or by SIGABRT
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit


class Engine(ThreadingHTTPServer):
    daemon_threads = True

    def __init__(self, host: str, port: int, warm_up: float) -> None:
        super().__init__((host, port), Handler)
        self.ready_at = time.monotonic() + warm_up
        self.draining = False
        self.sick = False
        self.active = 0
        self.lock = threading.Lock()

    def drain(self) -> int:
        with self.lock:
            self.draining = True
            return 202 if self.active else 200

    def enter(self) -> bool:
        with self.lock:
            if not self.draining:
                self.active += 1
            return not self.draining

    def leave(self) -> None:
        with self.lock:
            self.active -= 1


class Handler(BaseHTTPRequestHandler):
    server: Engine

    def do_GET(self) -> None:
        if self.path == "/health":
            warm = time.monotonic() >= self.server.ready_at
            self._respond(500 if self.server.sick else 200 if warm else 503)
        elif urlsplit(self.path).path == "/environment":
            self._respond(200, {"environment": dict(os.environ), "pid": os.getpid(), "argv": sys.argv[1:]})
        else:
            self._respond(404)

    def do_POST(self) -> None:
        parts = urlsplit(self.path)
        if parts.path == "/drain":
            self._respond(self.server.drain())
        elif parts.path == "/fail-health":
            self.server.sick = True
            self._respond(200)
        elif parts.path == "/log":
            for number in range(int(parse_qs(parts.query)["lines"][0])):
                print(f"line {number} {'x' * 80}", flush=True)
            self._respond(200)
        elif parts.path == "/crash":
            print("fatal: simulated crash", flush=True)
            os._exit(41)
        elif parts.path == "/abort":
            os.kill(os.getpid(), signal.SIGABRT)
        elif parts.path == "/v1/completions":
            self._complete(float(parse_qs(parts.query).get("seconds", ["0"])[0]))
        else:
            self._respond(404)

    def _complete(self, seconds: float) -> None:
        if not self.server.enter():
            self._respond(503, {"error": "draining"})
            return
        print("a request is in progress", flush=True)
        try:
            time.sleep(seconds)
            self._respond(200, {"text": "done"})
        finally:
            self.server.leave()

    def _respond(self, status: int, body: object = None) -> None:
        data = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("content-length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, format: str, *args: object) -> None:
        print(f"{self.command} {self.path}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--warm-up", type=float, default=0.0)
    parser.add_argument("--ignore-term", action="store_true")
    parser.add_argument("--spawn", action="store_true")
    options = parser.parse_args()
    if options.ignore_term:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    if options.spawn:
        worker = subprocess.Popen(
            [sys.executable, "-c", "import time; time.sleep(600)"], start_new_session=True
        )
        print(f"worker {worker.pid}", flush=True)
    server = Engine(options.host, options.port, options.warm_up)
    print(f"serving on {options.host}:{server.server_address[1]}", flush=True)
    server.serve_forever()


if __name__ == "__main__":
    main()
