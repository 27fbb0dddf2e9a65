"""Software card persistence across SIGKILL and clean stops, and handling of corrupt or foreign files."""

from __future__ import annotations

import random
import threading
from functools import partial
from pathlib import Path

import pytest

from tests.support import nvme_tcp as nvme
from tests.support.addresses import LoopbackNet
from tests.support.nvme_tcp import Queue
from tests.support.server_user import token_in
from tests.support.softcard import Card, card_cli, list_cards

MIB = 1 << 20


class TestKill:
    def test_values_survive_under_another_port_and_id(
        self, tmp_path: Path, loopback_net: LoopbackNet
    ) -> None:
        state, file = tmp_path / "cards", tmp_path / "card.data"
        values = {b"k%d" % n: random.Random(n).randbytes(n * 3001) for n in range(60)}
        with Card(state, loopback_net.host(1), extra=("--file", str(file))) as card, card.host() as host:
            queue = host.queue()
            for key, value in values.items():
                assert queue.store(key, value).status == 0
            assert queue.delete(b"k7") == 0
            first = list_cards(state)
            card.kill()
        assert [entry["state"] for entry in first] == ["running"]
        assert [(entry["id"], entry["state"]) for entry in list_cards(state)] == [("xdp0", "stopped")]
        del values[b"k7"]
        with Card(state, loopback_net.host(2), card_id="xdp5", extra=("--file", str(file))) as card:
            (entry,) = list_cards(state)
            assert (entry["id"], entry["serial"], entry["state"]) == ("xdp5", "L0P0", "running")
            assert entry["uuid"] == first[0]["uuid"]
            assert entry["addresses"] == [
                {"transport": "tcp", "traddr": card.address[0], "trsvcid": str(card.address[1])}
            ]
            with card.host() as host:
                queue = host.queue()
                assert set(queue.list_keys()) == set(values)
                for key, value in values.items():
                    assert queue.retrieve(key, MIB).data == value

    @pytest.mark.gate
    def test_repeated_kills_during_stores(self, tmp_path: Path, loopback_net: LoopbackNet) -> None:
        """Each key must be absent, or hold its last acknowledged value or a complete later one."""
        extra = ("--file", str(tmp_path / "card.data"))
        versions: dict[bytes, list[bytes]] = {}
        rng = random.Random(11)
        for round_ in range(6):
            card = Card(tmp_path / "cards", loopback_net.host(1), capacity="24M", extra=extra)
            with card, card.host() as host:
                queue = host.queue()
                check_versions(queue, versions)
                killer = threading.Timer(0.1 + rng.random() / 4, card.kill)
                killer.start()
                store_until_disconnect(queue, rng, versions)
                killer.join()
            assert round_ < 5 or versions

    def test_clean_stop_is_listed(self, tmp_path: Path, loopback_net: LoopbackNet) -> None:
        with Card(tmp_path, loopback_net.host(1)) as card:
            assert card.stop() == 0
            assert card.events("stopped")
        (entry,) = list_cards(tmp_path)
        assert entry["state"] == "stopped"
        with Card(tmp_path, loopback_net.host(1)) as card:
            result = card_cli("ctl", "--state-dir", str(tmp_path), "--id", "xdp0", "stop")
            assert (result.returncode, card.wait_exit()) == (0, 0)

    def test_rejects_duplicate_id_or_serial(self, tmp_path: Path, loopback_net: LoopbackNet) -> None:
        with Card(tmp_path, loopback_net.host(1)) as card:
            serve = ("serve", "--nqn", card.nqn, "--listen", f"{loopback_net.host(2)}:0", "--capacity", "1M")
            again = card_cli(*serve, "--id", "xdp9", "--serial", "L0P0", "--state-dir", str(tmp_path))
            assert again.returncode == 1
            assert "serial L0P0 belongs to the running card xdp0" in again.stderr
            again = card_cli(*serve, "--id", "xdp0", "--serial", "L0P1", "--state-dir", str(tmp_path))
            assert "id xdp0 belongs to the running card xdp0" in again.stderr
            assert [entry["serial"] for entry in list_cards(tmp_path)] == ["L0P0"]

    def test_state_dir_option_overrides_the_environment(
        self, tmp_path: Path, loopback_net: LoopbackNet, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setenv("AKV_SOFTCARD_STATE_DIR", str(tmp_path / "elsewhere"))
        with Card(tmp_path, loopback_net.host(1)) as card:
            assert [entry["state"] for entry in list_cards(tmp_path)] == ["running"]
            assert card.stats()["state"] == "running"

    def test_suspended_card_is_listed_as_running(self, tmp_path: Path, loopback_net: LoopbackNet) -> None:
        with Card(tmp_path, loopback_net.host(1)) as card:
            card.suspend()
            assert [entry["state"] for entry in list_cards(tmp_path)] == ["running"]
            card.resume()


def store_until_disconnect(queue: Queue, rng: random.Random, versions: dict[bytes, list[bytes]]) -> None:
    """Store until the card dies, recording each key's acceptable values in `versions`."""
    while True:
        key = b"key%d" % rng.randrange(60)
        value = rng.randbytes(rng.randrange(1, 400_000))
        try:
            versions.setdefault(key, []).append(value)
            status = queue.store(key, value).status
        except (EOFError, OSError):
            return
        assert status == 0
        versions[key] = [value]


def check_versions(queue: Queue, versions: dict[bytes, list[bytes]]) -> None:
    found = 0
    for key, allowed in versions.items():
        completion = queue.retrieve(key, MIB)
        if completion.status == 0:
            assert completion.data in allowed
            versions[key] = [completion.data]
            found += 1
        else:
            assert completion.code == nvme.KEY_ABSENT
    assert found >= len(versions) // 3


class TestFile:
    @pytest.mark.gate
    def test_corrupt_value_is_never_returned(self, tmp_path: Path, loopback_net: LoopbackNet) -> None:
        file = tmp_path / "card.data"
        extra = ("--file", str(file))
        value = b"needle-in-the-file" * 1000
        with Card(tmp_path, loopback_net.host(1), extra=extra) as card, card.host() as host:
            queue = host.queue()
            queue.store(b"good", b"g" * 5000)
            queue.store(b"corrupt", value)
            at = file.read_bytes().index(value)
            with file.open("r+b") as data:
                data.seek(at + 9000)
                data.write(b"?")
            completion = queue.retrieve(b"corrupt", 100_000)
            assert (completion.code, completion.data) == (nvme.UNRECOVERED, b"")
            assert queue.exist(b"corrupt") == nvme.KEY_ABSENT
            assert queue.retrieve(b"good", 5000).data == b"g" * 5000
            assert card.stats()["corrupt"] == 1

    def test_starts_with_other_settings(self, tmp_path: Path, loopback_net: LoopbackNet) -> None:
        file = ("--file", str(tmp_path / "card.data"))
        restarts = [
            ("64M", file, None),
            ("200M", file, None),
            ("32M", file, "--capacity"),
            ("32M", (*file, "--direct"), "--direct"),
            ("48M", file, None),
        ]
        keys: set[bytes] = set()
        for number, (capacity, extra, emptied_by) in enumerate(restarts):
            start = partial(Card, tmp_path / str(number), loopback_net.host(1), capacity=capacity)
            confirmation = []
            if emptied_by:
                with pytest.raises(AssertionError, match=emptied_by) as refusal:
                    start(extra=extra)
                confirmation.append(token_in(str(refusal.value)))
            card = start(extra=[*extra, *confirmation])
            with card, card.host() as host:
                queue = host.queue()
                if emptied_by:
                    assert emptied_by in card.events("store_reformatted")[0]["reason"]
                    keys.clear()
                assert f"{card.stats()['capacity'] // MIB}M" == capacity
                assert set(queue.list_keys()) == keys
                assert all(queue.retrieve(key, MIB).data == key * 9000 for key in keys)
                key = b"key%d" % number
                assert queue.store(key, key * 9000).status == 0
                keys.add(key)

    def test_rejects_file_of_another_card(self, tmp_path: Path, loopback_net: LoopbackNet) -> None:
        file = tmp_path / "card.data"
        with Card(tmp_path, loopback_net.host(1), extra=("--file", str(file))) as card:
            card.kill()
        arguments = ("--serial", "L0P1", "--capacity", "64M")
        assert "belongs to the card with serial L0P0" in self.refused(tmp_path, loopback_net, file, arguments)

    def test_rejects_locked_or_foreign_file(self, tmp_path: Path, loopback_net: LoopbackNet) -> None:
        file = tmp_path / "card.data"
        arguments = ("--serial", "L0P1", "--capacity", "64M")
        with Card(tmp_path, loopback_net.host(1), extra=("--file", str(file))):
            assert "is in use by another card" in self.refused(tmp_path, loopback_net, file, arguments)
        other = tmp_path / "other"
        other.write_bytes(b"something else entirely, and long enough to be looked at as a superblock" * 2)
        assert "is not a card file" in self.refused(tmp_path, loopback_net, other, arguments)
        assert other.read_bytes().startswith(b"something else")

    @staticmethod
    def refused(state: Path, net: LoopbackNet, file: Path, arguments: tuple[str, ...]) -> str:
        common = ("--id", "xdp7", "--nqn", "nqn.2024-01.io.akv.test:x", "--state-dir", str(state))
        listen = ("--listen", f"{net.host(3)}:0", "--file", str(file))
        result = card_cli("serve", *common, *listen, *arguments)
        assert result.returncode == 1
        return result.stderr
