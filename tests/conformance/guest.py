"""A virtual machine that runs shell commands from its second serial port."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import socket
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Self

from tests.conformance.guest_image import GuestImage, LabError

MEMORY_MEGABYTES = 1024
BOOT_SECONDS = 300.0
COMMAND_SECONDS = 120.0


class Guest:
    """Context manager that boots an image, waits for its "GUEST READY" and kills QEMU on exit.

    Args:
        image: Its init must serve the second serial port, as nvmet_init.sh does.
        run_dir: Receives the logs and the control socket.
        network: Options of QEMU's user network.
        kernel_options: Added to the kernel's command line.
    """

    def __init__(self, image: GuestImage, run_dir: Path, network: str, kernel_options: str = "") -> None:
        self.image = image
        self.control = run_dir / "control.sock"
        self._console = run_dir / "console.log"
        self._errors = run_dir / "qemu.log"
        self._machine: subprocess.Popen[bytes] | None = None
        self._command: Sequence[str] = [
            *image.qemu_command(MEMORY_MEGABYTES, self._console, kernel_options),
            "-serial", f"unix:{self.control},server=on,wait=off",
            "-netdev", f"user,id=lab,{network}",
            "-device", "virtio-net-pci,netdev=lab,romfile=",
        ]  # fmt: skip

    @property
    def pid(self) -> int:
        """QEMU's process ID, for tests that suspend the guest."""
        if self._machine is None:
            raise LabError("the guest is not running")
        return self._machine.pid

    def run(self, command: str) -> tuple[int, str]:
        """Run one line of shell, and return its exit code and its output.

        Raises:
            LabError: The guest exited, or was silent for COMMAND_SECONDS.
        """
        output = b""
        with socket.socket(socket.AF_UNIX) as shell:
            shell.settimeout(COMMAND_SECONDS)
            shell.connect(str(self.control))
            shell.sendall(f"{command}\n".encode())
            while not (end := re.search(rb"<rc (\d+)>\n$", output)):
                received = b""
                with contextlib.suppress(TimeoutError):
                    received = shell.recv(1 << 16)
                if not received:
                    raise LabError(f"the guest did not finish {command!r}: {self._log_tail()}")
                output += received
        return int(end[1]), output[: end.start()].decode(errors="replace").strip()

    def __enter__(self) -> Self:
        with self._errors.open("wb") as errors:
            self._machine = subprocess.Popen(
                self._command, stdin=subprocess.DEVNULL, stdout=errors, stderr=errors
            )
        try:
            self._wait_until_ready()
        except BaseException:  # Also after Ctrl-C, QEMU must not outlive a failed start.
            self._kill()
            raise
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._kill()

    def _wait_until_ready(self) -> None:
        end = time.monotonic() + BOOT_SECONDS
        while "GUEST READY" not in self._console_text():
            failed = self._machine is None or self._machine.poll() is not None
            if failed or "GUEST FAILED" in self._console_text():
                raise LabError(f"the guest did not start: {self._log_tail()}")
            if time.monotonic() > end:
                raise LabError(f"the guest was not ready within {BOOT_SECONDS:.0f} s: {self._log_tail()}")
            time.sleep(0.1)

    def _console_text(self) -> str:
        with contextlib.suppress(FileNotFoundError):
            return self._console.read_text(errors="replace")
        return ""

    def _log_tail(self) -> str:
        text = self._errors.read_text(errors="replace") + self._console_text()
        return " | ".join(text.split("\n")[-6:]) or "no output"

    def _kill(self) -> None:
        if self._machine is None or self._machine.poll() is not None:
            return
        os.kill(self._machine.pid, signal.SIGCONT)  # a test may have suspended it
        self._machine.kill()
        self._machine.wait(timeout=30)
