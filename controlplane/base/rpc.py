"""gRPC services whose methods have deadlines, and whose errors name the host that returned them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from operator import methodcaller
from typing import Any, NamedTuple

import grpc
from google.protobuf.descriptor import ServiceDescriptor
from google.protobuf.message_factory import GetMessageClass

from controlplane.base.request_errors import HOST_METADATA, DeadlineExceeded, RequestError

# Error messages may quote the request, and gRPC limits the size of trailers.
_MAX_ERROR_LENGTH = 2000


class Call(NamedTuple):
    """One call. `request` is a message or a stream of them, and `seconds` remain until the deadline."""

    request: Any
    context: Any
    seconds: float


class Method(NamedTuple):
    """A handler, which may raise RequestError. The caller's deadline applies if it is below `seconds`.

    A handler of a response stream writes to the call's context.
    """

    seconds: float
    handle: Callable[[Call], Awaitable[object]]


@dataclass(frozen=True, slots=True)
class Service:
    """The methods of the service `descriptor` that `host` offers. The other methods return UNIMPLEMENTED."""

    descriptor: ServiceDescriptor
    host: str
    methods: Mapping[str, Method]

    def register(self, server: grpc.aio.Server) -> str:
        """Add the service to `server` and return its full name."""
        handlers = {name: self._handler(name) for name in self.methods}
        name: str = self.descriptor.full_name
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(name, handlers)])
        return name

    def _handler(self, name: str) -> Any:
        declared = self.descriptor.methods_by_name[name]
        make: Any = grpc.unary_unary_rpc_method_handler
        if declared.client_streaming:
            make = grpc.stream_unary_rpc_method_handler
        elif declared.server_streaming:
            make = grpc.unary_stream_rpc_method_handler
        parse = GetMessageClass(declared.input_type).FromString
        return make(partial(self._run, self.methods[name]), parse, methodcaller("SerializeToString"))

    async def _run(self, method: Method, request: Any, context: Any) -> object:
        remaining = context.time_remaining()
        limit = method.seconds if remaining is None else min(method.seconds, remaining)
        try:
            async with asyncio.timeout(limit):
                return await method.handle(Call(request, context, limit))
        except RequestError as error:
            failure = error
        except TimeoutError:
            failure = DeadlineExceeded(f"timed out after {limit:.1f} s; try again")
        metadata = ((HOST_METADATA, failure.host or self.host),)
        return await context.abort(failure.code, _truncate(str(failure)), metadata)


def _truncate(message: str) -> str:
    if len(message) <= _MAX_ERROR_LENGTH:
        return message
    half = _MAX_ERROR_LENGTH // 2
    return f"{message[:half]} … {message[-half:]}"
