"""The dashboard and the alert rules against a real Prometheus that scrapes a local cluster."""

from __future__ import annotations

import json
import math
import re
import urllib.request
from functools import partial
from pathlib import Path
from string import Template
from urllib.parse import urlencode

import akv_client
import yaml
from akv_client import TokenSource

from akv.cli.local import LocalCluster
from tests.support.addresses import LoopbackNet
from tests.support.akv_command import START_TIMEOUT
from tests.support.blocks import count_hits, store_blocks
from tests.support.procs import DEFAULT_TIMEOUT, wait_until
from tests.support.prometheus import (
    PORT,
    RULES_FILE,
    alert_rules,
    is_ready,
    run_promtool,
    scrape_checked,
    start_prometheus,
)

DASHBOARD = json.loads(RULES_FILE.with_name("dashboard.json").read_text())
VARIABLES = {"job": "akv", "instance": ".+", "__rate_interval": "5m"}
# Only `akv serve --peers` exports this metric. tests/e2e/server/test_peers.py checks its value.
PEER_METRIC = "akv_peer_read_bytes_total"
# Only `akv serve` exports this metric. tests/e2e/server/test_tenant_commands.py checks its value.
TENANT_SPACE_METRIC = "akv_tenant_used_bytes"


def query(address: str, expression: str) -> list[float]:
    parameters = urlencode({"query": Template(expression).substitute(VARIABLES)})
    with urllib.request.urlopen(
        f"http://{address}:{PORT}/api/v1/query?{parameters}", timeout=DEFAULT_TIMEOUT
    ) as response:
        return [float(series["value"][1]) for series in json.load(response)["data"]["result"]]


def has_data(address: str, expression: str) -> bool:
    values = query(address, expression)
    return bool(values) and all(map(math.isfinite, values))


def dashboard_queries() -> list[str]:
    panels = [target["expr"] for panel in DASHBOARD["panels"] for target in panel.get("targets", ())]
    variables = [item["query"] for item in DASHBOARD["templating"]["list"] if item["type"] == "query"]
    return panels + [
        re.sub(r"label_values\((.*), (\w+)\)", r"count by (\2) (\1)", text) for text in variables
    ]


def test_peer_panels_show_the_rate_by_host_and_the_share_by_server(tmp_path: Path) -> None:
    growth = {
        f'{PEER_METRIC}{{job="akv",instance="a",host="b"}}': 60,
        f'{PEER_METRIC}{{job="akv",instance="a",host="c"}}': 120,
        'xkv_gateway_read_bytes_total{job="akv",instance="a"}': 720,
    }
    expected: list[dict[str, float]] = [{'{host="b"}': 1, '{host="c"}': 2}, {'{instance="a"}': 0.25}]
    queries = [expression for expression in dashboard_queries() if PEER_METRIC in expression]
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": f"0+{step}x10"} for name, step in growth.items()],
        "promql_expr_test": [
            {
                "expr": Template(expression).substitute(VARIABLES),
                "eval_time": "10m",
                "exp_samples": [{"labels": labels, "value": value} for labels, value in samples.items()],
            }
            for expression, samples in zip(queries, expected, strict=True)
        ],
    }
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"tests": [test]}))
    run_promtool("test", "rules", tmp_path / "test.yml")


def test_the_space_of_a_tenant_is_summed_over_the_servers(tmp_path: Path) -> None:
    labels = 'cache_namespace="chat",tenant="acme"'
    [expression] = (expression for expression in dashboard_queries() if TENANT_SPACE_METRIC in expression)
    test = {
        "interval": "1m",
        "input_series": [
            {"series": f'{TENANT_SPACE_METRIC}{{job="akv",instance="{name}",{labels}}}', "values": "5"}
            for name in "ab"
        ],
        "promql_expr_test": [
            {
                "expr": Template(expression).substitute(VARIABLES),
                "eval_time": "0m",
                "exp_samples": [{"labels": f"{{{labels}}}", "value": 10}],
            }
        ],
    }
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"tests": [test]}))
    run_promtool("test", "rules", tmp_path / "test.yml")


def test_every_query_returns_data(short_path: Path, tmp_path: Path, loopback_net: LoopbackNet) -> None:
    address = loopback_net.host(1)
    with LocalCluster(short_path, cards=2, capacity=64 << 20, hosts=1, http=True, persistent=True) as cluster:
        target = cluster.gateway.settings["metrics"]
        job = {"job_name": "akv", "scrape_interval": "1s", "static_configs": [{"targets": [target]}]}
        (tmp_path / "prometheus.yml").write_text(yaml.safe_dump({"scrape_configs": [job]}))
        with (
            start_prometheus(tmp_path, address, tmp_path / "data"),
            akv_client.connect(
                str(short_path / "gateway.sock"), namespace="chat", strict=True, timeout=60
            ) as client,
        ):

            def send_traffic() -> None:
                blocks = store_blocks(client, 4)
                client.match_prefix(list(blocks))
                count_hits(client, blocks)
                client.for_tenant("acme").count_prompt_tokens(
                    {TokenSource.OWN_CARD: 1, TokenSource.COMPUTED: 1}
                )

            def traffic_is_visible() -> bool:
                send_traffic()
                visible = "rate(xkv_gateway_namespace_hits_total[5m]) > 0"
                return is_ready(address) and bool(query(address, visible))

            def has_data_with_traffic(expression: str) -> bool:
                send_traffic()  # each chat goes to one card, and a ratio needs traffic on both
                return has_data(address, expression)

            store_blocks(client, 160, 1 << 20)  # more than the cards hold, so that they evict
            wait_until(traffic_is_visible, "Prometheus sees the traffic", START_TIMEOUT, every=0.5)
            scrape_checked(target)
            # A card reports its fill later than the traffic, and each rate needs two samples of its own.
            for expression in dashboard_queries():
                if PEER_METRIC not in expression and TENANT_SPACE_METRIC not in expression:
                    wait_until(partial(has_data_with_traffic, expression), expression, every=0.5)

            names = {name for rule in alert_rules() for name in re.findall(r"xkv_gateway_\w+", rule["expr"])}
            # It exists only during a fault. tests/unit/controlplane/gateway/test_status.py covers it.
            names.remove("xkv_gateway_storage_group_fault")
            # A local cluster has no certificates.
            # tests/e2e/controlplane/gateway/test_modes.py covers their metric.
            # A scrape that times out marks every series stale, so look back beyond it.
            absent = {name for name in names if not query(address, f"last_over_time({name}[5m])")}
            assert absent == {"xkv_gateway_certificate_expiry_timestamp_seconds"}
