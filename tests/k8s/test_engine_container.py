"""The line of `akv run --print-docker`, run by podman on an image that has vLLM but not the client."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path

import pytest

from bench.vllm.ports import HOST, server_port
from tests.support.akv_command import START_TIMEOUT, run_verify, start_akv
from tests.support.k8s.commands import TIMEOUT, image, run, succeeds, wait_for
from tests.support.k8s.vllm import CPU_FLAGS
from tests.support.other_user import OTHER
from tests.support.procs import START, Program, python_module

MODEL = os.environ.get("AKV_TEST_MODEL")

pytestmark = pytest.mark.unavailable(None if MODEL else "AKV_TEST_MODEL names no model")


def wait_until_verified(url: str) -> None:
    def passes() -> bool:
        passed, causes = run_verify(url, "--max-context", 1024)
        assert "outputs" not in causes
        return passed == {"connection", "source", "outputs"}

    wait_for(passes, "akv verify to see its restores")


@pytest.mark.usefixtures("sandbox")
def test_printed_line_serves_from_the_cache_as_another_user(short_path: Path, log_dir: Path) -> None:
    assert not succeeds("podman", "run", "--rm", "--entrypoint=python3", image("vllm"), "-m", "akv_client")
    serve = ("serve", "--dir", short_path, "--capacity", "512M", "--group", OTHER.pw_gid)
    port = server_port()
    url = f"http://{HOST}:{port}"
    with start_akv(*serve) as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        engine = ["vllm", "serve", str(MODEL), f"--host={HOST}", f"--port={port}", *CPU_FLAGS]
        options = ["--dir", str(short_path), "--print-docker", "--image", image("vllm")]
        line = subprocess.check_output(
            python_module("akv.cli", "run", *options, *engine), text=True, timeout=TIMEOUT
        )
        with Program(["/bin/sh", "-c", line.replace("docker run", "exec podman run")]) as container:
            try:
                container.wait_line("Application startup complete", 3 * TIMEOUT, after=START)
                assert run("podman", "exec", "--latest", "id", "-u") == "2000\n"
                wait_until_verified(url)

                server.stop()
                with start_akv(*serve) as successor:
                    successor.wait_line("Ready", START_TIMEOUT, after=START)
                    wait_until_verified(url)

                container.send_signal(signal.SIGTERM)
                assert container.wait_exit(TIMEOUT) == 0
            finally:
                (log_dir / "engine-container.log").write_text(f"{line}\n{container.read_log()}")
                run("podman", "rm", "--force", "--time=0", "--all")
