"""The parts of `weight_history`'s replicas and reference that real vLLM and SGLang servers share."""

from __future__ import annotations

import os
import shutil
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import combinations, product
from pathlib import Path
from typing import Generic, Protocol, Self, TypeVar

from akv.cli.local.process import wait_until
from bench.vllm.server import ENGINE_PYTHON, Completion
from tests.support.engine_testbed import EngineTestbed
from tests.support.weight_faults import HASH_MARKER, RELEASE_FILE
from tests.support.weight_history import ADAPTER_VERSIONS, WEIGHT_VERSIONS, Prompt, WeightHistory

# The last version of the weights differs from version 0 only in the second of two ranks.
SECOND_RANK_ONLY = WEIGHT_VERSIONS - 1
REPLY_TOKENS = 3
LONG_REPLY_TOKENS = 130
_TOLERANCE = 2e-3


class Server(Protocol):
    command: Sequence[object]

    def start(self) -> None: ...

    def wait_ready(self) -> object: ...

    def stop(self) -> object: ...

    def read_log(self) -> str: ...

    def drop_local_cache(self) -> None: ...


ServerT = TypeVar("ServerT", bound=Server)


def is_same_reply(actual: Completion, expected: Completion) -> bool:
    """Compare up to the first different token, because rounding can decide a near tie either way."""
    for index, token in enumerate(expected.token_ids):
        if abs(actual.logprobs[index] - expected.logprobs[index]) > _TOLERANCE:
            return False
        if actual.token_ids[index] != token:
            break
    return True


def add_fault(server: Server, fault: str) -> None:
    """Make a server start with a function of `weight_faults`."""
    command = [str(argument) for argument in server.command]
    program = next(index for index in range(1, len(command)) if "=" not in command[index])
    if command[program + 1] == "-m":
        engine = command[program + 2 :]
    else:
        engine = ["vllm.entrypoints.cli.main", *command[program + 1 :]]
    launcher = [ENGINE_PYTHON, "-m", "tests.support.weight_faults", fault]
    server.command = [*command[:program], *launcher, *engine]


def _overwrite(source: Path, target: Path) -> Path:
    """Copy a directory's files in place. They keep their inodes, and get the source's modification times."""
    return shutil.copytree(source, target, dirs_exist_ok=True)


class ServerReplica(ABC, Generic[ServerT]):
    """A server with its own copies of the files of `tiny_versions`, at paths that never change.

    Args:
        versions: The output of `tiny_versions`.
        directory: A new directory for the copies.
        make_server: Takes the model's directory, and returns a server that has not been started.
    """

    def __init__(self, versions: Path, directory: Path, make_server: Callable[[Path], ServerT]) -> None:
        self.versions = versions
        self.directory = directory
        self.server = make_server(self.write_weights(0))

    @abstractmethod
    def complete(self, prompt: Prompt, adapter: str | None) -> Completion: ...

    @abstractmethod
    def update(self, version: int, method: str) -> None: ...

    @abstractmethod
    def load_adapter(self, name: str, version: int, method: str) -> None: ...

    def write_weights(self, version: int) -> Path:
        return _overwrite(self.versions / f"weights-{version}/llama", self.directory / "llama")

    def overwrite_adapter(self, name: str, version: int) -> None:
        _overwrite(self.versions / f"adapter-{version}/files", self.directory / name)

    def restart(self, version: int) -> None:
        self.server.stop()
        self.write_weights(version)
        self.server.start()
        self.server.wait_ready()

    def with_fault(self, fault: str) -> Self:
        add_fault(self.server, fault)
        return self


@contextmanager
def running(*replicas: ServerReplica[ServerT]) -> Iterator[None]:
    """Start the replicas together, and stop them after the body."""
    with ExitStack() as cleanup:
        for replica in replicas:
            cleanup.callback(replica.server.stop)
            replica.server.start()
        for replica in replicas:
            replica.server.wait_ready()
        yield


class Reference(Generic[ServerT]):
    """Recomputes replies on a running replica without any cache, into which it loads each version in turn."""

    def __init__(self, replica: ServerReplica[ServerT], update_method: str, adapter_method: str) -> None:
        self._replica = replica
        self._update_method = update_method
        self._weights = 0
        self._replies: dict[tuple[Prompt, int, int | None], Completion] = {}
        for version in range(ADAPTER_VERSIONS):
            replica.load_adapter(f"version-{version}", version, adapter_method)
        self._check_versions_differ()

    def is_right(self, prompt: Prompt, reply: Completion, weights: int, adapter: int | None = None) -> bool:
        return is_same_reply(reply, self._recompute(prompt, weights, adapter))

    def _recompute(self, prompt: Prompt, weights: int, adapter: int | None) -> Completion:
        key = (prompt, weights, adapter)
        if key not in self._replies:
            if weights != self._weights:
                self._replica.update(weights, self._update_method)
                self._weights = weights
            name = None if adapter is None else f"version-{adapter}"
            self._replies[key] = self._replica.complete(prompt, name)
            assert self._replies[key].cached_tokens == 0
        return self._replies[key]

    def _check_versions_differ(self) -> None:
        """Require that all versions give different replies. Otherwise a history could miss wrong blocks."""
        states = product(range(WEIGHT_VERSIONS), [None, *range(ADAPTER_VERSIONS)])
        replies = [self._recompute(tuple(range(50)), *state) for state in states]
        assert not any(is_same_reply(*pair) for pair in combinations(replies, 2))


def check_history(history: WeightHistory[Completion], update_method: str) -> None:
    """Run a whole history, and require before and after it that the replicas share blocks."""
    history.expect_sharing()
    history.expect_sharing_of_adapters()
    history.update(0, update_method, version=SECOND_RANK_ONLY)
    history.run()
    history.expect_sharing_after_update()
    history.expect_sharing_of_adapters()
    history.verify()
    print(dict(history.counts))


class Startup(Generic[ServerT]):
    """A replica whose checkpoint hash is delayed, and a normal peer. Use each instance for only one check.

    Args:
        testbed: The source of prompts.
        make_replica: Returns a new replica that has not been started.
        reference: Verifies every reply.
        span: Tokens that are enough for a hit.
    """

    def __init__(
        self,
        testbed: EngineTestbed,
        make_replica: Callable[[], ServerReplica[ServerT]],
        reference: Reference[ServerT],
        span: int,
    ) -> None:
        self._testbed = testbed
        self._replica = make_replica().with_fault("hold_hashes")
        self._checkpoint = self._replica.directory / "llama/model.safetensors"
        self._peer = make_replica()
        self._reference = reference
        self._span = span

    def check_pending_hash(self) -> None:
        """The first replica serves uncached while one of its ranks hashes, and then shares with a peer."""
        with running(self._replica):
            assert not self._is_shared(self._replica, self._replica)
            self._release_hash()
            self._wait_until_shared(self._replica, self._replica)
            with running(self._peer):
                self._wait_until_shared(self._peer, self._replica)
                self._wait_until_shared(self._replica, self._peer)
        assert self._count_hashes() == 1

    def check_new_pod(self) -> None:
        """Require that a replica with a new copy of the files hits at once, without hashing them.

        After the files are overwritten with other weights, the replica must miss, even if their mtime is
        unchanged.
        """
        prompt = tuple(self._testbed.tokens(self._span + 1))
        with running(self._peer):
            self._wait_until_shared(self._peer, self._peer)
            assert self._cached_tokens(self._peer, prompt, 0) == 0
        with running(self._replica):
            reply = self._replica.complete(prompt, None)
            assert self._reference.is_right(prompt, reply, 0)
            assert reply.cached_tokens > 0
        assert self._count_hashes() == 0

        status = self._checkpoint.stat()
        self._replica.write_weights(SECOND_RANK_ONLY)
        os.utime(self._checkpoint, ns=(status.st_atime_ns, status.st_mtime_ns))
        self._release_hash()
        with running(self._replica):
            self._wait_until_shared(self._replica, self._replica, (SECOND_RANK_ONLY, SECOND_RANK_ONLY))
            assert self._cached_tokens(self._replica, prompt, SECOND_RANK_ONLY) == 0

    def check_changed_metadata(self) -> None:
        """The replica shares with a peer although its file gets another mode and mtime during the hash."""
        with running(self._replica):
            wait_until(self._count_hashes, "the hash to begin")
            self._checkpoint.chmod(0o640)
            self._checkpoint.touch()
            self._release_hash()
            self._wait_until_shared(self._replica, self._replica)
            with running(self._peer):
                self._wait_until_shared(self._replica, self._peer)
                self._wait_until_shared(self._peer, self._replica)

    def check_replaced_files(self) -> None:
        """Require that a replica shares no blocks with a peer if its files are replaced before the hash.

        The replica has loaded version 0, and its files then become version 1, which the peer has loaded.
        """
        self._peer.write_weights(1)
        with running(self._replica, self._peer):
            self._replica.write_weights(1)
            self._release_hash()
            self._wait_until_shared(self._replica, self._replica)
            self._wait_until_shared(self._peer, self._peer, (1, 1))
            assert not self._is_shared(self._replica, self._peer, (0, 1))
            assert not self._is_shared(self._peer, self._replica, (1, 0))

    def _count_hashes(self) -> int:
        return self._replica.server.read_log().count(HASH_MARKER)

    def _release_hash(self) -> None:
        (self._replica.directory / RELEASE_FILE).touch()

    def _wait_until_shared(
        self, writer: ServerReplica[ServerT], reader: ServerReplica[ServerT], weights: Sequence[int] = (0, 0)
    ) -> None:
        wait_until(lambda: self._is_shared(writer, reader, weights), "a hit")

    def _is_shared(
        self, writer: ServerReplica[ServerT], reader: ServerReplica[ServerT], weights: Sequence[int] = (0, 0)
    ) -> bool:
        prompt = tuple(self._testbed.tokens(self._span + 1))
        self._cached_tokens(writer, prompt, weights[0])
        return self._cached_tokens(reader, prompt, weights[1]) > 0

    def _cached_tokens(self, replica: ServerReplica[ServerT], prompt: Prompt, weights: int) -> int:
        reply = replica.complete(prompt, None)
        assert self._reference.is_right(prompt, reply, weights)
        replica.server.drop_local_cache()
        return reply.cached_tokens
