"""The gRPC options that every client of akv uses."""

# Ignore the environment's HTTP proxy, and share no connection or reconnect backoff with another channel.
DIRECT_OPTIONS = (("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1))
