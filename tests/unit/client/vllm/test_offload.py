"""The vLLM connector's policy, which needs no vLLM."""

import pytest
from akv_client.connector_options import VLLM_STAGING_BYTES, OffloadOptions, parse_options
from akv_client.identity.verification import VerificationSalt
from akv_client.vllm.chunks.checkpoints import Checkpoints
from akv_client.vllm.chunks.geometry import Geometry, Group, Kind
from akv_client.vllm.restore.admission import DeviceAdmission

from akv.cli.sizing.layout import Engine

HYBRID = Geometry({0: Group(32), 1: Group(32, Kind.SLIDING, window=128)}, 32, slices={})


@pytest.mark.parametrize(("prefill_end", "last"), [(2050, 2000), (2003, 1900)])
def test_prefill_keeps_few_windows_and_reply_keeps_all(prefill_end: int, last: int) -> None:
    checkpoints = Checkpoints(100, prefill_end, junction=150, lookahead=3)
    assert set(map(checkpoints.next_window, range(2300))) == {150, 800, 1600, last, 2100, 2200, 2300}


@pytest.mark.parametrize(("step", "periodic"), [(300, [750, 1350, 1950]), (750, [900, 1650]), (1000, [1150])])
def test_prefill_keeps_states_where_its_steps_end(step: int, periodic: list[int]) -> None:
    checkpoints = Checkpoints(100, 2050, junction=150)
    kept = [0]
    position = 0
    while position < 2200:
        state = checkpoints.next_state(position, kept[-1], step)
        position = min(state, position + step)
        if position == state:
            kept.append(state)
    assert kept == [0, 150, *periodic, 2000, 2100, 2200]


def test_end_of_a_prompt_is_a_checkpoint_if_requested() -> None:
    checkpoints = Checkpoints(100, 250, prompt_ends=(240,))
    assert set(map(checkpoints.next_window, range(300))) == {200, 240, 300}


def test_restores_leave_the_device_room_for_one_prefill() -> None:
    # A request holds 32 + 4 blocks after its restore, and up to 32 + 20 while it runs.
    limits = [(32, 1000), (32, 20)]
    assert DeviceAdmission(HYBRID, 36 + 52, limits).admits(1024, [1024])
    assert not DeviceAdmission(HYBRID, 36 + 51, limits).admits(1024, [1024])


def test_restore_is_always_admitted_if_it_is_the_only_one() -> None:
    assert DeviceAdmission(HYBRID, 1, [(32, 1000), (32, 20)]).admits(1024, [])


def test_verification_requests_share_blocks_on_the_cards_only_by_their_shared_salt() -> None:
    original = VerificationSalt()
    assert VerificationSalt.parse(original.for_engine) == original
    assert VerificationSalt(original.shared).for_cards == original.for_cards
    assert VerificationSalt(local=original.local).for_cards != original.for_cards


@pytest.mark.parametrize("salt", ["", "tenant", "{}-tenant", "tenant-{}"])
def test_other_salts_are_not_taken_for_a_verification_salt(salt: str) -> None:
    assert VerificationSalt.parse(salt.format(VerificationSalt().for_engine)) is None


@pytest.mark.parametrize("options", [{"checkpoint_interval": -1}, {"checkpoint_interval": "1k"}, {"typo": 1}])
def test_bad_option_is_refused_with_the_right_name(options: dict[str, object]) -> None:
    with pytest.raises(ValueError, match="checkpoint_interval"):
        parse_options(options)


def test_akv_size_assumes_the_default_interval() -> None:
    assert Engine.checkpoint_interval == OffloadOptions.checkpoint_interval


@pytest.mark.parametrize(
    ("name", "value", "advice"),
    [
        ("chunk_tokens", 25.6, "whole number"),
        ("chunk_tokens", True, "whole number"),
        ("offload_prompt_only", 1, "true or false"),
        ("staging_bytes", 0, "positive"),
        ("cpu_bytes_to_use", 1 << 30, "idle memory"),
    ],
)
def test_bad_value_is_refused_with_advice(name: str, value: object, advice: str) -> None:
    with pytest.raises(ValueError, match=f"{name}.*{advice}"):
        parse_options({name: value})


def test_options_are_divided_between_vllm_and_the_gateway() -> None:
    own, common = parse_options({"checkpoint_interval": 0, "namespace": "team"})
    assert own == OffloadOptions(checkpoint_interval=0)
    assert (common.namespace, common.staging_bytes) == ("team", VLLM_STAGING_BYTES)
    assert parse_options({"staging_bytes": 1 << 20})[1].staging_bytes == 1 << 20
