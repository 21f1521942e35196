//! Generated gRPC clients and servers.
