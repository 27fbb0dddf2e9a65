"""Role checks and audit rules for every RPC."""

from __future__ import annotations

import pytest

from akv.v1 import agent_pb2, cluster_pb2, fleet_pb2, pki_pb2, recovery_pb2
from controlplane.cluster.security.authorization import (
    JOIN,
    allowed_roles,
    calls_per_second,
    denial_reason,
    is_audited,
    summarize_request,
)
from controlplane.security.pki import Identity, Role

ADMIN, HOST, GATEWAY, AGENT = Role.ADMIN, Role.HOST, Role.GATEWAY, Role.AGENT
METHODS = [
    f"/{service.full_name}/{method.name}"
    for module in (agent_pb2, cluster_pb2, fleet_pb2, pki_pb2, recovery_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
]
# The only akv methods that a gateway may call.
GATEWAY_MAY = {
    "/akv.v1.ClusterService/GetMembers",
    "/akv.v1.ClusterService/GetCluster",
    "/akv.v1.OperatorService/ListCards",
    "/akv.v1.OperatorService/ShowPlan",
    "/akv.v1.OperatorService/ListAlarms",
    "/akv.v1.PkiService/RenewCertificate",
}
AGENT_MAY = {"/akv.v1.AgentService/Connect", "/akv.v1.PkiService/RenewCertificate"}


def may(role: Role) -> set[str]:
    return {method for method in METHODS if role in allowed_roles(method)}


def test_gateway_permissions() -> None:
    assert may(GATEWAY) == GATEWAY_MAY


@pytest.mark.parametrize("method", ["ForwardReport", "SummarizeReports", "GetTraffic"])
def test_hosts_pass_on_gateway_reports_without_an_audit_entry(method: str) -> None:
    assert allowed_roles(f"/akv.v1.CacheService/{method}") == {ADMIN, HOST}
    assert not is_audited(f"/akv.v1.CacheService/{method}")


def test_agent_permissions() -> None:
    """Threat model: an agent cannot connect to etcd, or read the model catalogue."""
    assert may(AGENT) == AGENT_MAY


def test_admin_may_call_everything_but_the_agent_stream() -> None:
    assert set(METHODS) - may(ADMIN) == {"/akv.v1.AgentService/Connect"}


def test_host_permissions() -> None:
    refused = set(METHODS) - may(HOST)
    assert {
        "/akv.v1.ClusterService/CreateCluster",
        "/akv.v1.ClusterService/AddNode",
        "/akv.v1.ClusterService/RemoveNode",
        "/akv.v1.PkiService/IssueCertificate",
        "/akv.v1.PkiService/CreateToken",
        "/akv.v1.PkiService/RevokeName",
        "/akv.v1.RecoveryService/BackupCluster",
        "/akv.v1.RecoveryService/RestoreCluster",
        "/akv.v1.RecoveryService/RecoverCluster",
        "/akv.v1.OperatorService/ForgetCard",
        "/akv.v1.OperatorService/SetCardLimit",
        "/akv.v1.AgentService/Connect",
    } <= refused
    assert {JOIN, "/akv.v1.OperatorService/CheckPeer", "/akv.v1.FleetService/ApplyModel"} <= may(HOST)


@pytest.mark.parametrize("method", ["/akv.v1.NewService/Do", "/grpc.reflection.v1alpha.X/Y", "/", ""])
def test_unlisted_methods_require_admin(method: str) -> None:
    assert allowed_roles(method) == {ADMIN}


def test_every_role_may_check_health() -> None:
    assert allowed_roles("/grpc.health.v1.Health/Check") == set(Role)


def test_host_joins_as_itself_only() -> None:
    request = cluster_pb2.JoinClusterRequest(host="storage-2")
    assert denial_reason(JOIN, Identity(HOST, "storage-2"), request) is None
    reason = denial_reason(JOIN, Identity(HOST, "storage-1"), request)
    assert "host storage-1 cannot join as 'storage-2'" in str(reason)


def test_denial_names_the_required_role_and_the_caller() -> None:
    method = "/akv.v1.ClusterService/RemoveNode"
    reason = denial_reason(method, Identity(GATEWAY, "pod-7"), cluster_pb2.RemoveNodeRequest())
    assert reason == (
        "akv.v1.ClusterService/RemoveNode requires role admin, but the caller is gateway pod-7: use a "
        "certificate with that role (clustercli pki issue)"
    )


def test_only_mutating_calls_are_audited() -> None:
    """Lists every method, so that adding one forces a decision here."""
    recorded = {method.rpartition("/")[2] for method in METHODS if is_audited(method)}
    assert recorded == {
        *("CreateCluster", "AddNode", "RemoveNode", "ForgetCard", "SetCardLimit"),
        *("BackupCluster", "RestoreCluster", "RecoverCluster"),
        *("IssueCertificate", "RenewCertificate", "RevokeName", "CreateToken"),
        *("ApplyModel", "DeleteModel", "ScaleModel", "DrainNode", "SetEngines", "RemoveNodeWeights"),
        *("ForgetNode", "ScanFabric", "RescanFabrics", "ForgetFabric", "TestRail"),
    }
    assert {method.rpartition("/")[2] for method in METHODS} - recorded == {
        *("GetMembers", "GetCluster", "JoinCluster", "ListCards", "ShowPlan", "ListEvents"),
        *("CheckHost", "ListAlarms", "CheckPeer", "ExchangeEpoch", "GetPki", "Connect"),
        *("ListNodes", "GetNode", "GetLogs", "ListShards", "GetModels", "ListFabrics", "PairRails"),
        *("CheckNode", "GetCardUsage"),
    }
    assert not is_audited("/grpc.health.v1.Health/Check")


def test_summary_hides_secrets_and_stays_short() -> None:
    request = cluster_pb2.AddNodeRequest(via_host="storage-1", token="akv1.5001.x.SECRET.y")
    assert summarize_request(request) == "via_host='storage-1' token=(hidden)"
    long = summarize_request(cluster_pb2.AddNodeRequest(via_host="a\n" * 4000))
    assert len(long) == 400
    assert "\n" not in long
    assert summarize_request(iter(())) == ""


def test_summary_omits_the_profiles_of_a_model() -> None:
    model = fleet_pb2.Model(name="chat", profiles=[fleet_pb2.Profile(environment={"HF_TOKEN": "SECRET"})])
    assert summarize_request(fleet_pb2.ApplyModelRequest(model=model)) == "model='chat'"


def test_only_cached_member_discovery_has_a_rate_for_a_thousand_gateways() -> None:
    method, request = "/akv.v1.ClusterService/GetMembers", cluster_pb2.GetMembersRequest
    assert calls_per_second(method, request(cached=True)) == 1000
    assert (
        calls_per_second(method, request()) == calls_per_second(method, request(cached=True, probe=True)) == 5
    )
