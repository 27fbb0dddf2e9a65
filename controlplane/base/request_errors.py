"""Exceptions that API handlers raise, each mapped to a gRPC status code."""

from __future__ import annotations

import grpc

# The key of the trailing metadata that names the host that returned an error.
HOST_METADATA = "awide-host"


class RequestError(Exception):
    """A request failed. The message is sent to the caller and should name the cause and the fix."""

    code = grpc.StatusCode.FAILED_PRECONDITION
    host: str | None = None  # The host that rejected the request, if that is another host.


class InvalidRequest(RequestError):
    """An argument is invalid."""

    code = grpc.StatusCode.INVALID_ARGUMENT


class NotFound(RequestError):
    """The named object does not exist."""

    code = grpc.StatusCode.NOT_FOUND


class Unavailable(RequestError):
    """A dependency is unavailable. The request may succeed later or on another host."""

    code = grpc.StatusCode.UNAVAILABLE


class PermissionDenied(RequestError):
    """The caller is not authorized for this request."""

    code = grpc.StatusCode.PERMISSION_DENIED


class Unauthenticated(RequestError):
    """The caller presented no valid identity."""

    code = grpc.StatusCode.UNAUTHENTICATED


class DeadlineExceeded(RequestError):
    """The operation started but did not finish in time."""

    code = grpc.StatusCode.DEADLINE_EXCEEDED


class ResourceExhausted(RequestError):
    """A queue is full or a rate limit was exceeded."""

    code = grpc.StatusCode.RESOURCE_EXHAUSTED
