"""The gRPC API on port 5000 and on the admin socket."""
