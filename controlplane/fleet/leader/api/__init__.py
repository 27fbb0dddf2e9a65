"""gRPC services for agents and operators."""
