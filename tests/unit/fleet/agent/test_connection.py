"""Host selection, redirects and reconnect backoff."""

from __future__ import annotations

from controlplane.base.addresses import parse_host_port
from controlplane.base.backoff import Backoff
from controlplane.fleet.agent import connection
from controlplane.fleet.agent.connection import HostSelector


def test_redirect_is_followed_once() -> None:
    hosts = HostSelector([parse_host_port(text) for text in ("127.0.0.1:1", "127.0.0.2:1")])
    assert str(hosts.next()) == "127.0.0.1:1"
    assert hosts.redirect("127.0.0.9:7")
    assert [str(hosts.next()) for _ in range(3)] == ["127.0.0.9:7", "127.0.0.2:1", "127.0.0.1:1"]
    assert hosts.redirect("[::1]:7")
    assert not hosts.redirect("[::1]:8")  # redirect limit reached
    assert str(hosts.next()) == "[::1]:8"
    hosts.connected(parse_host_port("127.0.0.2:1"))
    assert str(hosts.next()) == "127.0.0.1:1"
    hosts.connected(parse_host_port("127.0.0.9:7"))
    assert str(hosts.next()) == "127.0.0.2:1"
    assert hosts.redirect("127.0.0.9:7")


def test_backoff_resets_the_redirect_limit() -> None:
    hosts = HostSelector([parse_host_port(f"127.0.0.{number}:1") for number in (1, 2, 3)])
    hosts.connected(parse_host_port("127.0.0.1:1"))
    for _ in range(4):
        assert str(hosts.next()) in {"127.0.0.1:1", "127.0.0.2:1", "127.0.0.3:1"}
        assert hosts.redirect("127.0.0.1:1")  # the standby still names the dead leader
        assert str(hosts.next()) == "127.0.0.1:1"
        hosts.reset_redirects()
    hosts.next()
    assert hosts.redirect("127.0.0.2:1")


def test_invalid_redirects_are_ignored() -> None:
    hosts = HostSelector([parse_host_port("127.0.0.1:1")], only_loopback=True)
    for text in ("", "rubbish", "127.0.0.1", "127.0.0.1:0", "10.0.0.1:5000", "evil.example:5000"):
        assert not hosts.redirect(text)
    assert str(hosts.next()) == "127.0.0.1:1"


def test_reconnect_backoff_matches_the_docs() -> None:
    backoff = Backoff(connection.FIRST_RETRY, connection.LONGEST_RETRY, uniform=lambda: 0.0)
    assert [backoff.next() for _ in range(8)] == [0.5, 1, 2, 4, 8, 16, 30, 30]
