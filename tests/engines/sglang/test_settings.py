"""A new setting or request field of SGLang must be classified before akv supports the release."""

import re
from pathlib import Path

import pytest

from tests.support.engine_process import EngineProcess
from tests.support.engine_settings import check_classified, read_classification
from tests.support.engine_testbed import EngineTestbed
from tests.support.fork_server import ForkServer
from tests.support.paths import REPO_ROOT

CLASSIFICATION = Path(__file__).with_name("settings.txt")
BACKEND = REPO_ROOT / "integration/akv_client/sglang"


@pytest.mark.gate
def test_every_setting_and_request_field_is_classified(
    testbed: EngineTestbed, fork_server: ForkServer
) -> None:
    code = (BACKEND / "page_identity.py").read_text() + (BACKEND / "settings.py").read_text()
    with EngineProcess(testbed, "settings", "tests.support.sglang_driver", fork_server=fork_server) as driver:
        driver.wait_ready()
        check_classified(CLASSIFICATION, driver.rpc.settings(), read=re.findall(r'[."](\w+)', code))
        check_classified(CLASSIFICATION.with_name("request_fields.txt"), driver.rpc.request_fields())
        assert set(read_classification(CLASSIFICATION)["refused"]) == set(driver.rpc.refused_settings())
