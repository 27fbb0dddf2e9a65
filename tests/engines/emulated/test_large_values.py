"""The engine's log and the cluster's alarms explain an engine whose values exceed `max_value_size`."""

import json
import re
from collections.abc import Iterator

import pytest

from akv.cli.local import LocalCluster
from bench.vllm.emulated.layouts import DENSE
from tests.support.cli import cli
from tests.support.emulated_testbed import EmulatedTestbed
from tests.support.engine_testbed import GATEWAY_SETTINGS
from tests.support.procs import wait_until

MAX_VALUE_SIZE = 4096


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    settings = GATEWAY_SETTINGS | {"max_value_size": MAX_VALUE_SIZE}
    with LocalCluster(cards=1, hosts=1, settings=settings) as cluster:
        yield cluster


def test_the_size_and_the_setting_are_named(testbed: EmulatedTestbed) -> None:
    engine = testbed.engine(DENSE)
    for _ in range(3):
        prompt = testbed.tokens(2049)
        engine.complete(prompt)
        testbed.evict(engine)
    assert engine.complete(prompt).cached_tokens == 0
    testbed.assert_clean(engine)

    def log_lines() -> list[str]:
        return [line for line in testbed.read_log(engine).splitlines() if "max_value_size" in line]

    [line] = wait_until(log_lines, "the engine's warning")
    match = re.search(rf"a value has (\d+) bytes, and the setting is {MAX_VALUE_SIZE};", line)
    assert match, line

    def alarms() -> list[dict[str, str]]:
        listed = json.loads(cli(testbed.cluster, "--output", "json", "alarms").stdout)["alarms"]
        return [alarm for alarm in listed if alarm["name"] == "value-too-large"]

    [alarm] = wait_until(alarms, "the alarm")
    assert f"a value of {match[1]} bytes" in alarm["text"]
    assert f"max_value_size, which is {MAX_VALUE_SIZE} bytes" in alarm["text"]
