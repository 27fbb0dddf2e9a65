"""The Docker check. It has its own module, so that the Docker SDK is imported only when needed."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path

import docker
from docker.errors import DockerException, ImageNotFound

from controlplane.health.findings import Finding, failed, ok

DOCKER_SECONDS = 10


def check_docker(docker_socket: Path, image: str) -> Finding:
    """Check that the Docker daemon responds and has the etcd image."""
    try:
        with contextlib.closing(
            docker.APIClient(f"unix://{docker_socket}", timeout=DOCKER_SECONDS, version="auto")
        ) as client:
            version = client.version()["Version"]
            inspect: Callable[[str], object] = client.inspect_image  # untyped in the SDK's stubs
            inspect(image)
    except ImageNotFound:
        remedy = f"docker pull {image}, or copy it here with docker save and docker load"
        return failed("docker", f"Docker at {docker_socket} has no image {image}", remedy)
    except (DockerException, OSError, ValueError, KeyError) as error:
        remedy = "start Docker and let this service use its socket, or set AWC_ETCD_RUNNER=process"
        return failed("docker", f"cannot reach Docker at {docker_socket}: {error}", remedy)
    return ok("docker", f"Docker {version} at {docker_socket} has {image}")
