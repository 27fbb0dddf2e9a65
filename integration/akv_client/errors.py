"""Gateway failures. A strict client raises these errors. Other clients report a miss and set `last_error`."""


class ClientError(Exception):
    """Base class of all gateway failures."""


class GatewayUnavailableError(ClientError):
    """The gateway is unreachable or unresponsive, or the client is closed."""


class DeadlineExceededError(ClientError):
    """The gateway sent no reply, not even a partial result, before the call's timeout."""


class ProtocolError(ClientError):
    """The peer violated the wire protocol, so the client closed the connection."""


class AuthenticationError(ClientError):
    """The gateway rejected the namespace's secret, or failed to prove that it has the same secret."""


class RequestRefusedError(ClientError):
    """A request was not executed, for example because of overload or shutdown."""


class IncompatibleReleaseError(RequestRefusedError):
    """The gateway does not support this release of the client. The message states the fix."""
