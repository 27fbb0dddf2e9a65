"""The effect of each `akv-softcard ctl fault` kind, and its command-line validation."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support import nvme_tcp as nvme
from tests.support.addresses import LoopbackNet
from tests.support.nvme_tcp import Host, Queue
from tests.support.nvme_wire import Options, ProtocolError
from tests.support.procs import mark_logs, wait_until
from tests.support.softcard import Card, card_cli

VALUE = bytes(range(256)) * 40


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Card]:
    with Card(tmp_path_factory.mktemp("cards"), LoopbackNet.pick().host(1)) as card:
        yield card


@pytest.fixture
def card(running: Card) -> Iterator[Card]:
    yield running
    running.fault("clear")


@pytest.fixture
def host(card: Card) -> Iterator[Host]:
    with card.host() as host:
        assert host.queue().store(b"key", VALUE).status == 0
        yield host


class TestFaultKinds:
    def test_delay_affects_only_matching_commands(self, card: Card, host: Host) -> None:
        slow, healthy = host.queue(), host.queue()
        card.fault("retrieve", "delay", "ms=86400000", "count=1")
        late = slow.submit(nvme.kv(nvme.RETRIEVE, b"key", len(VALUE)))
        wait_until(lambda: card.hits() == 1, "the fault triggered")
        assert slow.retrieve(b"key", len(VALUE)).data == VALUE, "the next on the same queue overtakes it"
        assert healthy.exist(b"key") == 0
        assert late not in slow.completed
        card.fault("clear")
        card.fault("exist", "delay", "ms=1")
        assert healthy.exist(b"key") == 0, "a delayed command completes"

    def test_hang_never_completes(self, card: Card, host: Host) -> None:
        queue = host.queue()
        card.fault("exist", "hang", "count=1")
        lost = queue.submit(nvme.kv(nvme.EXIST, b"key"))
        assert queue.exist(b"key") == 0
        assert lost not in queue.completed

    def test_error_returns_given_status(self, card: Card, host: Host) -> None:
        queue = host.queue()
        card.fault("store", "error", "status=0x281", "count=1")
        assert queue.store(b"new", VALUE).code == 0x281
        assert queue.exist(b"new") == nvme.KEY_ABSENT
        assert queue.store(b"new", VALUE).status == 0

    def test_corrupt_changes_one_byte(self, card: Card, host: Host) -> None:
        queue = host.queue()
        card.fault("retrieve", "corrupt", "count=1")
        completion = queue.retrieve(b"key", len(VALUE))
        assert (completion.status, completion.result) == (0, len(VALUE))
        assert sum(a != b for a, b in zip(completion.data, VALUE, strict=True)) == 1
        assert queue.retrieve(b"key", len(VALUE)).data == VALUE

    def test_short_sends_half_and_reports_full_size(self, card: Card, host: Host) -> None:
        queue = host.queue()
        card.fault("retrieve", "short", "count=1")
        completion = queue.retrieve(b"key", len(VALUE))
        assert (completion.result, completion.data) == (len(VALUE), VALUE[: len(VALUE) // 2])

    def test_wrong_id_flips_cid(self, card: Card, host: Host) -> None:
        queue = host.queue()
        card.fault("exist", "wrong-id", "count=1")
        cid = queue.submit(nvme.kv(nvme.EXIST, b"key"))
        assert queue.complete()[0] == cid ^ 0x8000

    def test_bad_digest(self, card: Card, host: Host) -> None:
        with card.host(Options(header_digest=True, data_digest=True)) as checking:
            queue = checking.queue()
            card.fault("retrieve", "bad-digest", "count=1")
            with pytest.raises(ProtocolError, match="data digest"):
                queue.retrieve(b"key", len(VALUE))

    def test_drop_resets_the_connection(self, card: Card, host: Host) -> None:
        dropped, healthy = host.queue(), host.queue()
        card.fault("retrieve", "drop", "count=1")
        with pytest.raises(ConnectionResetError):
            dropped.retrieve(b"key", len(VALUE))
        assert healthy.retrieve(b"key", len(VALUE)).data == VALUE

    def test_half_close_keeps_receiving(self, card: Card, host: Host) -> None:
        queue = host.queue()
        card.fault("retrieve", "half-close", "count=1")
        queue.submit(nvme.kv(nvme.RETRIEVE, b"key", len(VALUE)))
        with pytest.raises(EOFError):
            queue.wire.receive()
        queue.submit(nvme.kv(nvme.EXIST, b"key"))  # sending still works

    def test_after_skips_initial_commands(self, card: Card, host: Host) -> None:
        queue = host.queue()
        card.fault("io", "error", "after=2", "count=2")
        codes = [queue.exist(b"key") for _ in range(6)]
        assert codes == [0, 0, 6, 6, 0, 0]
        assert card.hits() == 2

    def test_admin_command_faults(self, card: Card, host: Host) -> None:
        card.fault("identify", "error", "status=6", "count=1")
        assert host.admin.identify(0x01).code == 6
        card.fault("connect", "error", "status=0x181", "count=1")
        with Queue(card.address) as queue:
            assert queue.connect(card.nqn).code == 0x181

    def test_disconnect_drops_delayed_commands(self, card: Card) -> None:
        before = card.stats()["connections"]
        card.fault("exist", "delay", "ms=86400000")
        with card.host() as host:
            host.queue().submit(nvme.kv(nvme.EXIST, b"key"))
            wait_until(lambda: card.hits() == 1, "the fault triggered")
        card.wait_connections(before)


class TestCommandLine:
    def test_faults_are_listed_and_cleared(self, card: Card) -> None:
        mark = mark_logs()
        card.fault("retrieve", "delay", "ms=5", "count=3", "after=7")
        (fault,) = card.fault("list")["faults"]
        fault.pop("fault")
        assert fault == {
            **{"op": "retrieve", "kind": "delay", "after": 7, "count": 3, "hits": 0},
            "ms": 5,
        }
        assert card.fault("clear") == {"cleared": 1}
        assert card.fault("list") == {"faults": []}
        card.wait_event("fault_set", after=mark)
        card.wait_event("faults_cleared", after=mark)

    @pytest.mark.parametrize(
        ("words", "message"),
        [
            ((), "expected OPERATION KIND"),
            (("retrieve",), "expected OPERATION KIND"),
            (("read", "hang"), "operation 'read' must be one of store, retrieve"),
            (("retrieve", "explode"), "kind 'explode' must be one of delay, hang"),
            (("store", "corrupt"), "corrupt does not apply to store"),
            (("retrieve", "torn"), "torn does not apply to retrieve"),
            (("retrieve", "delay"), "a delay needs ms=N"),
            (("retrieve", "hang", "ms=5"), "'ms=5' must be"),
            (("retrieve", "hang", "count=x"), "count 'x' must be a number"),
            (("retrieve", "error", "error=EIO"), "'error=EIO' must be"),
            (("file-read", "error", "error=EPERM"), "error 'EPERM' must be EIO, ENOSPC or ENOMEM"),
        ],
    )
    def test_invalid_fault_is_a_usage_error(self, card: Card, words: tuple[str, ...], message: str) -> None:
        result = card_cli("ctl", "--state-dir", str(card.state_dir), "--id", card.card_id, "fault", *words)
        assert result.returncode == 2
        assert message in result.stderr

    def test_active_fault_limit(self, card: Card) -> None:
        for _ in range(64):
            card.fault("retrieve", "hang")
        result = card_cli(
            "ctl", "--state-dir", str(card.state_dir), "--id", card.card_id, "fault", "retrieve", "hang"
        )
        assert (result.returncode, "64 faults are already active" in result.stderr) == (1, True)
