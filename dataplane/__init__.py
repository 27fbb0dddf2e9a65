"""The Python part of the dataplane process: configuration, CPU pinning and the gRPC servicer."""
