"""Parsing and validation of gateway.yaml."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from controlplane.base.addresses import HostPort
from controlplane.gateway.config.schema import ConfigError, GatewayConfig, load_gateway_config, parse_cpu_list
from tests.support.gateway_yaml import DEVICE, EXAMPLE_YAML, changed, load


def problems_of(directory: Path, text: str) -> tuple[str, ...]:
    with pytest.raises(ConfigError) as caught:
        load(directory, text)
    return caught.value.problems


def test_example_file_is_accepted(tmp_path: Path) -> None:
    config = load(tmp_path, EXAMPLE_YAML)
    assert config.cluster_hosts() == (
        HostPort("storage-1", 5000),
        HostPort("storage-2", 5000),
        HostPort("witness-1", 5000),
    )
    assert config.cores() == (100, 101, 102, 103, 104)
    assert config.shared_memory_size == 10 * 2**30
    assert (config.cluster_poll_ms, config.dataplane_socket) == (1000, "/run/akv/dataplane.sock")


def test_cluster_hosts_may_have_ports_and_be_ipv6(tmp_path: Path) -> None:
    hosts = "storage-1, 127.0.0.1:5001,[::1]:5002,[::2]"
    config = load(tmp_path, changed(cluster_hostname=hosts))
    assert [str(host) for host in config.cluster_hosts()] == [
        "storage-1:5000",
        "127.0.0.1:5001",
        "[::1]:5002",
        "[::2]:5000",
    ]


def test_fixed_card_list_is_accepted(tmp_path: Path) -> None:
    config = load(tmp_path, changed(cluster_hostname=None, storage_devices=[DEVICE]))
    assert config.storage_devices is not None
    assert config.storage_devices[0].trsvcid == "4420"
    assert config.storage_devices[0].transport == "tcp"
    assert config.cluster_hosts() == ()


def test_port_is_normalised(tmp_path: Path) -> None:
    config = load(tmp_path, changed(cluster_hostname=None, storage_devices=[DEVICE | {"trsvcid": "04420"}]))
    assert config.storage_devices is not None
    assert config.storage_devices[0].trsvcid == "4420"


UUID = "00000000-0000-0000-0000-000000000000"
INVALID_SETTINGS = [
    ({"port": "5557"}, "port: '5557' is not a whole number; write digits only, without quotes"),
    ({"port": 70000}, "port: 70000 is out of range; write at most 65535"),
    ({"port": 0}, "port: 0 is out of range; write at least 1"),
    ({"num_dbs": True}, "num_dbs: true is not a whole number; write digits only, without quotes"),
    ({"num_dbs": 1.5}, "num_dbs: 1.5 is not a whole number; write digits only, without quotes"),
    (
        {"shared_memory_size": "10GiB"},
        "shared_memory_size: '10GiB' is not a whole number; write the size in bytes without a unit or "
        "quotes, 10737418240",
    ),
    ({"memory_limit": "1.5Gi"}, "in bytes without a unit or quotes, 1610612736"),
    ({"max_value_size": 2**30 + 1}, "write at most 1073741824"),
    ({"client_socket_mode": 660}, "write it in octal"),
    ({"client_socket_mode": "0680"}, "write it in octal"),
    ({"client_socket_group": -1}, "is not a group"),
    ({"client_socket_group": True}, "is not a group"),
    (
        {"io_timeout_ms": "5s"},
        "io_timeout_ms: '5s' is not a whole number; write milliseconds without a unit or quotes, 5000",
    ),
    (
        {"shared_storage": "yes please"},
        "shared_storage: 'yes please' is not true or false; write true or false without quotes",
    ),
    (
        {"bind_address": "localhost"},
        "bind_address: 'localhost' is not an IP address; write an IPv4 or IPv6 address",
    ),
    ({"bind_address": 5}, "bind_address: 5 is not text; write it in quotes"),
    (
        {"storage_backend": "kv-spdq"},
        "storage_backend: 'kv-spdq' is not allowed; write 'kv-nvme' or 'kv-spdk'",
    ),
    (
        {"cluster_sick_poll": 3, "cluster_sick_polls": None},
        "cluster_sick_poll: is not a setting; did you mean cluster_sick_polls?",
    ),
    ({"zzz": 1}, "zzz: is not a setting; remove it"),
    ({"namespace": "llama"}, "this is a client setting"),
    ({"cluster_cert": "x"}, "cluster_cert: 'x' is not an absolute path; begin it with /"),
    ({"core_list": "100-103"}, "core_list: '100-103' has 4 cores, but thread_pool_size 4 needs 5"),
    ({"core_list": "1,1,2,3,4"}, "core_list: '1,1,2,3,4' has core 1 twice; name each core once"),
    ({"core_list": "4-0"}, "core_list: '4-0' has the range 4-0 backwards; write 0-4"),
    ({"core_list": "one"}, "core_list: 'one' has the invalid entry 'one'; write cores as"),
    ({"core_list": 5}, "core_list: 5 is not text; write it in quotes"),
    (
        {"storage_devices": [DEVICE]},
        "storage_devices: 1 devices conflict with cluster_hostname 'storage-1,storage-2,witness-1'; remove",
    ),
    (
        {"cluster_hostname": None},
        "cluster_hostname: is missing; name the cluster hosts, or list the cards under",
    ),
    ({"cluster_hostname": "a,,b"}, "cluster_hostname: 'a,,b' has an empty entry; write HOST,HOST,HOST"),
    ({"cluster_hostname": "a,b,a"}, "cluster_hostname: 'a,b,a' names a twice; name each host once"),
    ({"cluster_hostname": "a:0"}, "cluster_hostname: 'a:0' has port 0; write a port from 1 to 65535"),
    ({"cluster_hostname": "::1:5000:x"}, "cluster_hostname: '::1:5000:x' can't be used: "),
    (
        {"start_clean": 1},
        "start_clean: 1 with shared_storage: true would clean a shared cache; set start_clean: 0",
    ),
    ({"start_clean": 1, "shared_storage": False}, "start_clean: 1 would erase every card of the cluster"),
    ({"dataplane_socket": "/a,b"}, "dataplane_socket: '/a,b' has a comma"),
    ({"start_clean": 2}, "start_clean: 2 is out of range; write at most 1"),
    ({"status_file": "status.prom"}, "status_file: 'status.prom' is not an absolute path; begin it with /"),
    ({"client_socket": "/" + "x" * 120}, "has 121 bytes; a Unix socket's path has at most 107"),
    (
        {"client_socket": "/run/akv/dataplane.sock"},
        "client_socket: '/run/akv/dataplane.sock' is also used as dataplane_socket; choose another path",
    ),
    (
        {"cluster_security": "none"},
        "cluster_security: 'none' is not allowed; write 'mtls' or 'insecure-loopback'",
    ),
    ({"accept_cluster_uuid": "x"}, "accept_cluster_uuid: 'x' is not a cluster's uuid; copy it from"),
    ({"metrics": "9000"}, "metrics: '9000' can't be used: "),
    ({"metrics": "localhost:9000"}, "metrics: 'localhost:9000' can't be used: "),
    ({"metrics": "127.0.0.1:0"}, "metrics: '127.0.0.1:0' has port 0"),
    ({"nvme_tcp_digests": "always"}, "nvme_tcp_digests: 'always' "),
    (
        {"cluster_hostname": None, "storage_devices": []},
        "storage_devices: [] has 0 entries; write at least 1",
    ),
    (
        {"cluster_hostname": None, "storage_devices": [DEVICE, DEVICE]},
        "storage_devices: serial 'L0P0' is repeated; list each card once",
    ),
    (
        {"cluster_hostname": None, "storage_devices": [DEVICE, DEVICE | {"nqn": "nqn.other"}]},
        "storage_devices: serial 'L0P0' is repeated;",
    ),
    (
        {"cluster_hostname": None, "storage_devices": [DEVICE | {"serial": f"S{n}"} for n in range(65)]},
        "storage_devices: has 65 cards; write at most 64",
    ),
    (
        {"cluster_hostname": None, "storage_devices": [{**DEVICE, "trsvcid": 0}]},
        "storage_devices[0].trsvcid: 0 is not a port; write a number from 1 to 65535",
    ),
    (
        {"cluster_hostname": None, "storage_devices": [{"serial": "a", "nqn": "nqn.a"}]},
        "storage_devices[0].traddr: is missing; add it",
    ),
    (
        {"cluster_hostname": None, "storage_devices": [{**DEVICE, "address": 1}]},
        "storage_devices[0].address: is not a setting; did you mean",
    ),
    ({"cluster_hostname": None, "storage_devices": "L0P0"}, "storage_devices: 'L0P0' is not a list;"),
    ({"cluster_hostname": None, "storage_devices": [7]}, "storage_devices[0]: 7 is not a mapping;"),
    (
        {"cluster_hostname": None, "storage_devices": [{**DEVICE, "nqn": "x"}]},
        "storage_devices[0].nqn: 'x' is not an NVMe qualified name;",
    ),
    (
        {"cluster_hostname": None, "storage_devices": [{**DEVICE, "serial": "a b"}]},
        "storage_devices[0].serial: 'a b' is not a serial number;",
    ),
    (
        {
            "cluster_hostname": None,
            "storage_devices": [DEVICE],
            "accept_cluster_uuid": UUID,
        },
        "without cluster_hostname; remove it",
    ),
    (
        {"status_file": "/run/akv/x", "dataplane_socket": "/run/akv/./x"},
        "dataplane_socket: '/run/akv/./x' is also used as status_file; choose another path",
    ),
]


@pytest.mark.parametrize(
    ("changes", "line"), INVALID_SETTINGS, ids=lambda value: value[:40] if isinstance(value, str) else ""
)
def test_invalid_setting_gives_one_line(tmp_path: Path, changes: dict[str, Any], line: str) -> None:
    (problem,) = problems_of(tmp_path, changed(**changes))
    assert problem.startswith("gateway.yaml: ")
    assert line in problem
    assert "\n" not in problem


def test_all_invalid_fields_are_reported(tmp_path: Path) -> None:
    problems = problems_of(tmp_path, changed(port="x", num_dbs=0, shard=1))
    assert [problem.split(": ")[1] for problem in problems] == ["num_dbs", "port", "shard"]


INVALID_YAML = [
    ("port: 1\nport: 2\n", "port: duplicate key in lines 1 and 2; remove one"),
    ("port: [1, 2\n", "correct the YAML syntax there"),
    ("- port\n", "is a list, not lines of KEY: VALUE"),
    ("5: 6\n", "line 1: a key must be a plain word"),
    ("port: !!python/object:os.system x\n", "correct the YAML syntax there"),
    ("a: &a [*a]\nport: 1\n", "is not a setting"),
    # YAML 1.1 would read 64 and 630 here, and a date.
    ("cluster_hostname: a\nport: 0100\n", "port: '0100' is not a whole number"),
    ("cluster_hostname: a\nio_timeout_ms: 10:30\n", "io_timeout_ms: '10:30' is not a whole number"),
    ("cluster_hostname: a\nport: 2020-13-45\n", "port: '2020-13-45' is not a whole number"),
    ("cluster_hostname: a\nport: " + "9" * 5000, "line 2: the value can't be read"),
    ("port: !!int abc\n", "line 1: the value can't be read"),
    ("a: " + "[" * 5000, "is nested too deeply for a configuration"),
    ('"po\\e[31mrt": 1\n', r"'po\x1b[31mrt': is not a setting"),
    ("? " + "k" * 900 + "\n: 1\n", "kkk...kkk"),
    (
        "x0: &x0 [1]\n"
        + "".join(f"x{n}: &x{n} [*x{n - 1}, *x{n - 1}]\n" for n in range(1, 60))
        + "port: *x59",
        "port: [[",
    ),
    # BaseSettings takes these names as options.
    ("cluster_hostname: a\n_cli_parse_args: true\n", "_cli_parse_args: is not a setting"),
]


@pytest.mark.parametrize(("text", "line"), INVALID_YAML)
def test_malformed_yaml_is_rejected(tmp_path: Path, text: str, line: str) -> None:
    assert line in "\n".join(problems_of(tmp_path, text))


def test_unreadable_file_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="No such file or directory; check path"):
        load_gateway_config(tmp_path / "none.yaml")
    with pytest.raises(ConfigError, match="Is a directory"):
        load_gateway_config(tmp_path)
    pipe = tmp_path / "pipe.yaml"
    os.mkfifo(pipe)
    for endless in (pipe, Path("/dev/zero")):
        with pytest.raises(ConfigError, match="is a pipe or a device; name a regular file"):
            load_gateway_config(endless)
    path = tmp_path / "binary.yaml"
    path.write_bytes(b"\xff\xfe\x00")
    with pytest.raises(ConfigError, match="is not UTF-8 text"):
        load_gateway_config(path)
    path.write_bytes(b"#" * (2**20 + 1))
    with pytest.raises(ConfigError, match="is it the right file"):
        load_gateway_config(path)


values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=True) | st.text(max_size=20),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=5,
)


@given(st.sampled_from(sorted(GatewayConfig.model_fields)), values)
def test_arbitrary_values_raise_only_config_errors(
    tmp_path_factory: pytest.TempPathFactory, key: str, value: Any
) -> None:
    directory = tmp_path_factory.getbasetemp()
    problems: tuple[str, ...] = ()
    try:
        load(directory, yaml.safe_dump({**yaml.safe_load(EXAMPLE_YAML), key: value}))
    except ConfigError as error:
        problems = error.problems
    assert all(problem.startswith("gateway.yaml: ") and "\n" not in problem for problem in problems)


@pytest.mark.parametrize(
    ("text", "cpus"),
    [("0", (0,)), ("0-2", (0, 1, 2)), ("5, 1-2", (5, 1, 2)), ("100-104", (100, 101, 102, 103, 104))],
)
def test_cpu_lists(text: str, cpus: tuple[int, ...]) -> None:
    assert parse_cpu_list(text) == cpus


@pytest.mark.parametrize("text", ["", ",", "1-", "-1", "1--2", "0x1", "9999", "1 2", "٣"])
def test_invalid_cpu_list_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=";"):
        parse_cpu_list(text)


@pytest.mark.parametrize("mode", ["0640", "'0640'", "0o640"])
def test_socket_mode_is_octal(tmp_path: Path, mode: str) -> None:
    assert int(load(tmp_path, f"{EXAMPLE_YAML}client_socket_mode: {mode}\n").client_socket_mode, 8) == 0o640


@pytest.mark.parametrize(("group", "gid"), [(None, None), ("root", 0), (4242, 4242), ("4242", 4242)])
def test_socket_group_is_a_name_or_gid(tmp_path: Path, group: str | int | None, gid: int | None) -> None:
    assert load(tmp_path, changed(client_socket_group=group)).client_socket_gid() == gid


def test_every_setting_has_a_description() -> None:
    assert all(field.description for field in GatewayConfig.model_fields.values())
