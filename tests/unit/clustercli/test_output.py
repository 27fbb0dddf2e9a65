"""Terminal escaping and log tailing."""

from __future__ import annotations

import re
import time
from typing import Any

import pytest

from akv.v1 import cache_pb2, cluster_pb2
from clustercli.commands.namespaces import show_cleared
from clustercli.fleet.commands import nodes
from clustercli.output import escape_controls, escape_document, escape_log_line, to_document
from clustercli.render import cache as render_cache
from clustercli.render.status import GATEWAYS_UNKNOWN, alarms_table
from clustercli.session import Output, Session
from clustercli.target import Target


@pytest.mark.parametrize(
    ("text", "escaped"),
    [
        ("plain\ttext\nü 汉", "plain\ttext\nü 汉"),
        ("\x1b]0;title\x07", "\\x1b]0;title\\x07"),
        ("a\rb\x08\x7f\x9b2J", "a\\rb\\x08\\x7f\\x9b2J"),
        ("evil\u202etxt", "evil\\u202etxt"),
        ("\x1b[31mred", "\\x1b[31mred"),
    ],
)
def test_control_characters_are_escaped(text: str, escaped: str) -> None:
    """Threat model: an agent cannot put text into other nodes' command lines or an operator's terminal."""
    assert escape_controls(text) == escaped
    assert escape_document({"a": [text, 1, None, {"b": text}]}) == {"a": [escaped, 1, None, {"b": escaped}]}
    assert escape_document({text: 1}) == {escaped: 1}


def test_log_lines_keep_only_colours() -> None:
    line = "\x1b[1;32mINFO\x1b[0m ready \x1b[2J\x1b]52;c;aGk=\x07"
    assert escape_log_line(line) == "\x1b[1;32mINFO\x1b[0m ready \\x1b[2J\\x1b]52;c;aGk=\\x07\x1b[0m"
    assert escape_log_line("INFO") == "INFO"


def test_log_follow_skips_pause_while_backlogged(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    responses = iter([["x" * 1000] * 250, ["y" * 1000] * 250, ["the end"]])
    pauses: list[float] = []

    def response(*_: Any) -> dict[str, Any]:
        return {"lines": next(responses), "cursor": "1", "sources": []}

    def pause(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 4:
            raise KeyboardInterrupt

    monkeypatch.setattr(nodes, "_logs", response)
    monkeypatch.setattr(time, "sleep", pause)
    with pytest.raises(KeyboardInterrupt):
        nodes._follow(Session(Target("h"), Output.TABLE, None), "gpu-1", "agent", "0")
    assert pauses == [1.0, 0.0, 0.0, 1.0]
    assert capsys.readouterr().out.splitlines()[-1] == "the end"


@pytest.mark.parametrize("name", ["team:a:llama", "[2001:db8:100:cd::1]:4420", "[bold]chat[/bold]"])
def test_names_are_printed_verbatim(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    session = Session(Target("h"), Output.TABLE, None)
    namespace = cache_pb2.CacheNamespace(name=name, gateways=1)
    listing = to_document(cache_pb2.ListNamespacesResponse(namespaces=[namespace]))
    session.show(listing, render_cache.namespaces_table)
    show_cleared(session, cache_pb2.ClearNamespaceResponse(namespace=namespace))
    assert capsys.readouterr().out.count(name) == 2


def test_the_list_of_namespaces_shows_all_bytes(capsys: pytest.CaptureFixture[str]) -> None:
    namespace = cache_pb2.CacheNamespace(name="chat", used_bytes=3 << 30, cleared_bytes=5 << 20)
    listing = cache_pb2.ListNamespacesResponse(namespaces=[namespace], unnamed_bytes=7 << 20)
    Session(Target("h"), Output.TABLE, None).show(to_document(listing), render_cache.namespaces_table)
    assert re.findall(r"(\d)\S* (.iB)", capsys.readouterr().out) == [("3", "GiB"), ("5", "MiB"), ("7", "MiB")]


def test_missing_gateway_reports_are_shown_as_unknown(capsys: pytest.CaptureFixture[str]) -> None:
    session, namespace = Session(Target("h"), Output.TABLE, None), cache_pb2.CacheNamespace(name="chat")
    for message, render in (
        (cache_pb2.ListNamespacesResponse(gateways_unknown=True), render_cache.namespaces_table),
        (cache_pb2.GetDrainResponse(draining=True), render_cache.drain_text),
        (cluster_pb2.ListAlarmsResponse(gateways_unknown=True), alarms_table),
    ):
        session.show(to_document(message), render)
        assert GATEWAYS_UNKNOWN in " ".join(capsys.readouterr().out.split())
    listing = cache_pb2.ListNamespacesResponse(namespaces=[namespace])
    session.show(to_document(listing), render_cache.namespaces_table)
    assert capsys.readouterr().out.count("unknown") == 3
    show_cleared(
        session,
        cache_pb2.ClearNamespaceResponse(namespace=namespace, name_check=cache_pb2.NameCheck(used=True)),
    )
    assert "No gateway" not in capsys.readouterr().out
