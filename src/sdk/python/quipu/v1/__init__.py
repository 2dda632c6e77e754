"""The messages and stubs of the gRPC API, generated from its .proto files."""
