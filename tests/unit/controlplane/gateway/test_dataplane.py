"""Conversion of plans to and from protobuf."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from akv.v1 import plan_pb2
from controlplane.gateway.dataplane import PlanError, plan_from_message, plan_to_message
from controlplane.model.nvme import CardPath
from controlplane.model.plan import GatewayPlan, PlannedCard, UnroutableReason
from tests.support.gateway_plans import UUID, make_plan

paths = st.lists(
    st.builds(
        CardPath, st.sampled_from(["tcp", "rdma"]), st.sampled_from(["127.0.0.1", "::1"]), st.just("4420")
    ),
    max_size=2,
).map(tuple)
plans = st.lists(
    st.builds(
        PlannedCard,
        st.integers(0, 7),
        st.text(max_size=20),
        st.text(),
        st.text(),
        paths,
        st.none() | st.sampled_from(UnroutableReason),
    ),
    max_size=8,
    unique_by=lambda card: card.slot,
).map(lambda cards: GatewayPlan(UUID, 128, tuple(cards)))


@given(plans, st.integers(1, 2**64 - 1))
def test_plan_round_trip(plan: GatewayPlan, sequence: int) -> None:
    message = plan_pb2.Plan.FromString(plan_to_message(plan, sequence).SerializeToString())
    assert plan_from_message(message) == plan
    assert (message.sequence, message.fingerprint) == (sequence, plan.fingerprint)


def test_unknown_transport_is_rejected() -> None:
    message = plan_to_message(make_plan("a"), 1)
    message.slots[0].card.paths.add(transport="carrier pigeon")
    with pytest.raises(PlanError, match="carrier pigeon"):
        plan_from_message(message)
