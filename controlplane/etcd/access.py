"""Role-based access control in etcd.

Users are certificate common names and have no passwords. Hosts get the `root` role, and gateways get read
access to the prefixes they poll. All functions are idempotent and raise `StoreError` on failure.
"""

from __future__ import annotations

from akv.etcd import etcd_pb2 as pb
from controlplane.base.backoff import Attempts
from controlplane.etcd import kv, schema
from controlplane.etcd.client import EtcdClient, Q, R, Rpc
from controlplane.etcd.errors import OutcomeUnknown, Refusal, RequestRefused, StoreUnavailable

ROOT_ROLE = "root"
# etcd requires this user before authentication can be enabled. No certificate is issued for this user.
ROOT_USER = "root"
GATEWAY_ROLE = "gateway"
READABLE_BY_GATEWAYS = (schema.CLUSTER_PREFIX, schema.TARGETS_PREFIX)
AUTH_CALL_SECONDS = 2.0
# etcd lists all lease IDs to any client, unless some lease is attached to a key that the client cannot read.
# A permanent lease on this private key therefore hides the list from gateways. Otherwise a gateway could find
# and revoke an election candidate's lease before the lease is attached to the leader key.
GUARD_KEY = schema.PRIVATE_PREFIX + b"lease_guard"
_GUARD_LEASE = pb.LeaseGrantRequest(id=1, ttl=100 * 365 * 24 * 3600)
_MAX_ATTEMPTS = 4


async def enable_access_control(client: EtcdClient, host: str) -> None:
    """Hide lease IDs from gateways, create the roles, make `host` an admin and enable authentication.

    Raises:
        StoreError: A step failed or was not confirmed. Call this function again to complete the change.
    """
    await _write_idempotent(client, lambda e: e.lease.LeaseGrant, _GUARD_LEASE, Refusal.LEASE_EXISTS)
    await _write_idempotent(client, lambda e: e.kv.Put, pb.PutRequest(key=GUARD_KEY, lease=_GUARD_LEASE.id))
    await _add_role(client, GATEWAY_ROLE)
    for prefix in READABLE_BY_GATEWAYS:
        permission = pb.Permission(kind=pb.Permission.READ, key=prefix, range_end=kv.prefix_end(prefix))
        request = pb.RoleGrantPermissionRequest(role=GATEWAY_ROLE, permission=permission)
        await _write_idempotent(client, lambda e: e.auth.RoleGrantPermission, request)
    await _add_role(client, ROOT_ROLE)
    for user in (ROOT_USER, host):
        await add_user(client, user, ROOT_ROLE)
    await _write_idempotent(client, lambda e: e.auth.AuthEnable, pb.AuthEnableRequest())


async def add_user(client: EtcdClient, name: str, role: str) -> None:
    """Grant `role` to certificates with the common name `name`.

    Args:
        client: A client with the root role.
        name: The user, which is created if needed.
        role: `ROOT_ROLE` or `GATEWAY_ROLE`.
    """
    request = pb.UserAddRequest(name=name, options=pb.UserAddOptions(no_password=True))
    await _write_idempotent(client, lambda e: e.auth.UserAdd, request, Refusal.NAME_EXISTS)
    await _write_idempotent(
        client, lambda e: e.auth.UserGrantRole, pb.UserGrantRoleRequest(user=name, role=role)
    )


async def remove_user(client: EtcdClient, name: str) -> None:
    """Revoke all access for a common name.

    Roles are revoked first, because etcd 3.5.30 sometimes keeps honouring the roles of a deleted user.
    """
    for role in await _roles_of(client, name):
        revoked = pb.UserRevokeRoleRequest(name=name, role=role)
        await _write_idempotent(client, lambda e: e.auth.UserRevokeRole, revoked, Refusal.ROLE_NOT_GRANTED)
    request = pb.UserDeleteRequest(name=name)
    await _write_idempotent(client, lambda e: e.auth.UserDelete, request, Refusal.USER_NOT_FOUND)


async def _roles_of(client: EtcdClient, name: str) -> list[str]:
    """Return a user's roles, or an empty list if the user does not exist."""
    try:
        response = await client.read(lambda e: e.auth.UserGet, pb.UserGetRequest(name=name))
    except RequestRefused as refused:
        if refused.refusal is not Refusal.USER_NOT_FOUND:
            raise
        return []
    return list(response.roles)


async def _add_role(client: EtcdClient, name: str) -> None:
    await _write_idempotent(
        client, lambda e: e.auth.RoleAdd, pb.RoleAddRequest(name=name), Refusal.NAME_EXISTS
    )


async def _write_idempotent(
    client: EtcdClient, rpc: Rpc[Q, R], request: Q, tolerated: Refusal | None = None
) -> None:
    """Retry an idempotent call until its outcome is known. The refusal `tolerated` counts as success."""
    async for _ in Attempts(_MAX_ATTEMPTS):
        try:
            await client.write(rpc, request, AUTH_CALL_SECONDS)
        except OutcomeUnknown:
            continue
        except RequestRefused as refused:
            if refused.refusal is not tolerated:
                raise
        return
    raise StoreUnavailable(f"etcd did not confirm an access control change in {_MAX_ATTEMPTS} attempts")
