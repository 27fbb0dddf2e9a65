"""The reference gateway.yaml on kv-spdk, in a cluster with mTLS, passes the operator's verification steps."""

import os
import random
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from akv.cli.local.gateway import LocalGateway
from bench.vllm.server import VllmServer, connector_config
from controlplane.security.credentials import CredentialFiles
from tests.support.addresses import LoopbackNet
from tests.support.backends import needs_spdk
from tests.support.cluster_hosts import ClusterHost, cards_of, cli_json, cluster_hosts, get_cluster, join_all
from tests.support.engine_testbed import TIMEOUTS, assert_same_output
from tests.support.gateway_yaml import changed
from tests.support.procs import wait_until
from tests.support.softcard import Card, list_cards
from tests.support.vllm_testbed import BLOCK

pytestmark = needs_spdk
CARDS = 2


@pytest.fixture
def hosts(short_path: Path, loopback_net: LoopbackNet) -> Iterator[list[ClusterHost]]:
    """Two hosts with a card each, and one without."""
    with (
        cluster_hosts(short_path, loopback_net, 3, secure=True, AWC_CYCLE_SECONDS="2") as hosts,
        ExitStack() as stack,
    ):
        for number, host in enumerate(hosts[:CARDS]):
            card = stack.enter_context(Card(host.directory / "card", host.address, serial=f"L{number}P0"))
            host.set_cards(*list_cards(card.state_dir))
        hosts[-1].set_cards()
        join_all(hosts)
        for host in hosts:
            host.start_exporter()
        wait_until(
            lambda: [card["health_xdp"] for card in cards_of(get_cluster(hosts[0])).values()] == [0] * CARDS,
            "healthy cards",
            120,
            every=0.5,
        )
        yield hosts


@pytest.fixture
def gateway(hosts: list[ClusterHost], short_path: Path) -> Iterator[LocalGateway]:
    """Adapts host names, cores, memory and certificates, and keeps its files out of /run."""
    cli_json(hosts[0], "pki", "issue", "--role", "gateway", "--name", "pod", "--out", str(short_path / "pki"))
    files = CredentialFiles.in_directory(short_path / "pki")
    cores = sorted(os.sched_getaffinity(0))[:5]
    text = changed(
        storage_backend="kv-spdk",
        cluster_hostname=",".join(host.address for host in hosts),
        thread_pool_size=len(cores) - 1,
        core_list=",".join(map(str, cores)),
        shared_memory_size=1 << 30,
        cluster_ca=str(files.ca),
        cluster_cert=str(files.certificate),
        cluster_key=str(files.key),
        status_file=None,
        memory_tier_size="off",  # The restarted engine must read through SPDK.
    )
    gateway = LocalGateway(
        "gateway",
        directory=short_path / "gateway",
        address="127.0.0.1",
        settings=yaml.safe_load(text),
        log_dir=short_path,
        static_plan=None,
    )
    with ExitStack() as stack:
        for cleanup in (gateway.close, gateway.dataplane.stop, gateway.control.stop):
            stack.callback(cleanup)
        gateway.start()
        yield gateway


def test_log_status_file_and_reuse_after_an_engine_restart(
    gateway: LocalGateway, models: Path, tmp_path: Path
) -> None:
    wait_until(
        lambda: gateway.metrics().get(("xkv_gateway_storage_groups_active", "")) == CARDS, "active cards"
    )
    log = gateway.control.log_file.read_text() + gateway.dataplane.log_file.read_text()
    assert "Using cluster mode" in log
    assert f"Initializing NVMeSpdkBackend with {CARDS} storage devices" in log

    engine = VllmServer(
        "engine",
        models / "llama",
        tmp_path,
        {"AKV_GATEWAY_SOCKET": gateway.socket, "OMP_NUM_THREADS": 1},
        kv_transfer_config=connector_config(chunk_tokens=BLOCK, **TIMEOUTS),
        skip_tokenizer_init=True,
        return_tokens_as_token_ids=True,
        max_model_len=1024,
        block_size=BLOCK,
    )
    prompt = random.Random(0).choices(range(512), k=30 * BLOCK + 5)
    with engine:
        first = engine.wait_ready().complete(prompt)
        wait_until(lambda: sum(gateway.puts_by_card().values()) >= 30, "the prompt to be stored")
    with engine:
        second = engine.wait_ready().complete(prompt)
    assert (first.cached_tokens, second.cached_tokens) == (0, 30 * BLOCK)
    assert sum(card.metrics["hits_total"] for card in gateway.status().cards) >= 30
    assert_same_output(second, first)
