"""The cards store the hash of a model checkpoint for the engines that have loaded the same tensors.

Threads stand for the ranks here. tests/engines runs the exchange between real ranks.
"""

import fcntl
import os
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from uuid import uuid4

import pytest
from akv_client import Client, connect
from akv_client.identity import checkpoint
from akv_client.identity.background import run_in_background
from akv_client.identity.snapshot import FileSnapshot

from akv.cli.local.process import wait_until
from tests.support.dataplane import Dataplane

SIZE = 1 << 20
UNSAMPLED_OFFSET = SIZE // 4

_thread = threading.local()


def write_weights(path: Path, weights: bytes) -> Path:
    """Write one byte per rank in place, and restore the mtime."""
    path.parent.mkdir(exist_ok=True)
    path.touch()
    with path.open("r+b") as file:
        file.truncate(SIZE)
        os.pwrite(file.fileno(), weights, UNSAMPLED_OFFSET)
    os.utime(path, (0, 0))
    return path


def load(*paths: Path) -> list[tuple[bytes, FileSnapshot]]:
    """Return the checksum and snapshot of each rank, given the file that the rank reads."""
    return [
        (bytes([path.read_bytes()[UNSAMPLED_OFFSET + rank]]), FileSnapshot([path]))
        for rank, path in enumerate(paths)
    ]


class Tenant:
    def __init__(self, socket: Path) -> None:
        self.socket = socket
        self._namespace = uuid4().hex

    def connect(self, arena_bytes: int = 0) -> Client:
        return connect(self.socket, namespace=self._namespace, arena_bytes=arena_bytes, timeout=30)

    def identify(self, ranks: Sequence[tuple[bytes, FileSnapshot]], code: bytes = b"") -> bytes:
        """Return the digest on which the ranks agree. `code` has one byte for each rank's code."""
        barrier = threading.Barrier(len(ranks), timeout=60)
        values: dict[tuple[str, int], object] = {}

        def gather(rank: int, name: str, value: object) -> tuple[int, list[object]]:
            values[name, rank] = value
            barrier.wait()
            return rank, [values[name, other] for other in range(len(ranks))]

        def run(rank: int) -> bytes:
            _thread.gather = partial(gather, rank)
            checksum, snapshot = ranks[rank]
            return checkpoint.identify_checkpoint(checksum, [snapshot], self.connect, code[rank : rank + 1])

        with ThreadPoolExecutor(len(ranks)) as pool:
            [digest] = set(pool.map(run, range(len(ranks))))
        return digest


@pytest.fixture
def tenant(dataplane: Dataplane, monkeypatch: pytest.MonkeyPatch) -> Tenant:
    def gather(name: str, value: object) -> object:
        return _thread.gather(name, value)

    monkeypatch.setattr(checkpoint, "_gather", gather)
    monkeypatch.setattr(checkpoint, "_REFRESH_SECONDS", 0.05)
    return Tenant(dataplane.client_socket)


@pytest.fixture
def hashes(monkeypatch: pytest.MonkeyPatch) -> list[FileSnapshot]:
    hashed = []
    digest = FileSnapshot.digest

    def record(snapshot: FileSnapshot) -> bytes | None:
        hashed.append(snapshot)
        return digest(snapshot)

    monkeypatch.setattr(FileSnapshot, "digest", record)
    return hashed


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return write_weights(tmp_path / "model/weights", b"ab")


def test_ranks_and_engines_of_a_node_hash_once(tenant: Tenant, file: Path, hashes: list[object]) -> None:
    with ThreadPoolExecutor(4) as pool:
        digests = set(pool.map(tenant.identify, [load(file, file) for _ in range(4)]))
    assert (len(digests), len(hashes)) == (1, 1)


def test_new_copy_is_not_hashed(tenant: Tenant, file: Path, tmp_path: Path, hashes: list[object]) -> None:
    assert tenant.identify(load(file)) == tenant.identify(load(write_weights(tmp_path / "copy", b"ab")))
    assert len(hashes) == 1


def test_digest_is_the_same_at_every_parallel_size(tenant: Tenant, file: Path, tmp_path: Path) -> None:
    on_other_node = write_weights(tmp_path / "copy", b"ab")
    assert len({tenant.identify(load(file, *others)) for others in ([], [file], [on_other_node])}) == 1


def test_ranks_whose_code_differs_share_only_with_the_same_ranks(tenant: Tenant, file: Path) -> None:
    codes = (b"aa", b"ab", b"ba", b"ac", b"ab")
    assert len({tenant.identify(load(file, file), code) for code in codes}) == 4


def test_write_that_restores_the_mtime_changes_the_digest(tenant: Tenant, file: Path) -> None:
    original = tenant.identify(load(file, file))
    write_weights(file, b"ax")
    assert tenant.identify(load(file, file)) != original


def test_file_of_another_host_with_equal_metadata_supplies_no_digest(
    tenant: Tenant, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("akv_client.identity.snapshot._state", lambda _: (b"sample", b"inode and times"))
    assert tenant.identify(load(file)) != tenant.identify(load(write_weights(file, b"xb")))


def test_nodes_with_different_files_share_with_neither(tenant: Tenant, file: Path, tmp_path: Path) -> None:
    other = write_weights(tmp_path / "other", b"xy")
    engines = [(file, file), (other, other), (file, other), (other, file)]
    digests = [tenant.identify(load(*files)) for files in 2 * engines]
    assert digests[:4] == digests[4:]
    assert len(set(digests)) == 4


def test_ranks_that_read_two_versions_of_a_file_share_with_neither(tenant: Tenant, file: Path) -> None:
    before = load(file, file)
    original = tenant.identify(before)
    after = load(write_weights(file, b"xy"), file)
    assert tenant.identify([after[0], before[1]]) not in (original, tenant.identify(after))


def test_record_of_another_tenant_is_not_used(
    tenant: Tenant, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = Tenant(tenant.socket)
    with monkeypatch.context() as forgery:
        forgery.setattr(FileSnapshot, "digest", lambda _: b"forged")
        forged = other.identify(load(file))
    assert other.identify(load(file)) == forged
    assert tenant.identify(load(file)) != forged


@pytest.mark.parametrize("order", [1, -1], ids=["first", "second"])
def test_change_of_metadata_costs_no_sharing(tenant: Tenant, file: Path, order: int) -> None:
    disturbed = load(file)
    file.chmod(0o400)
    assert len(set(map(tenant.identify, [disturbed, load(file)][::order]))) == 1


def test_engine_without_a_gateway_gets_the_same_digest(tenant: Tenant, file: Path, short_path: Path) -> None:
    assert Tenant(short_path / "absent").identify(load(file)) == tenant.identify(load(file))


def test_engine_with_changed_metadata_waits_for_a_late_gateway(
    tenant: Tenant, file: Path, short_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    disturbed = load(file)
    file.chmod(0o400)
    digest = tenant.identify(load(file))
    gateway = tenant.socket
    tenant.socket = short_path / "late"
    waiting = run_in_background(partial(tenant.identify, disturbed))
    wait_until(lambda: str(tenant.socket) in caplog.text, "a failed connection")
    tenant.socket.symlink_to(gateway)
    assert waiting.result(60) == digest


def test_engine_adopts_a_record_that_appears_later(tenant: Tenant, file: Path, tmp_path: Path) -> None:
    hung_holder = os.open(file.parent, os.O_RDONLY)
    try:
        fcntl.flock(hung_holder, fcntl.LOCK_EX)
        waiting = run_in_background(partial(tenant.identify, load(file)))
        assert tenant.identify(load(write_weights(tmp_path / "copy", b"ab"))) == waiting.result(60)
    finally:
        os.close(hung_holder)


def test_running_engine_stores_a_lost_record_again(
    tenant: Tenant, file: Path, hashes: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoint, "_SMALL_CHECKPOINT_BYTES", 0)
    keys: list[bytes] = []
    put = Client.put

    def note_key(client: Client, stored: list[bytes], values: list[bytes]) -> object:
        keys.extend(stored)
        return put(client, stored, values)

    monkeypatch.setattr(Client, "put", note_key)
    digest = tenant.identify(load(file))
    with tenant.connect() as client:
        assert client.clear_namespace()
        wait_until(lambda: client.exists(keys[:1]) == [True], "the record to be stored again")
    assert tenant.identify(load(file)) == digest
    assert len(hashes) == 1
