//! The gRPC health checking protocol. Source: `grpc/health/v1/health.proto`.

use prost::Message;

use crate::{Connection, Status};

/// The status of a service that is ready for requests.
pub const SERVING: i32 = 1;

#[derive(Clone, PartialEq, Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(Clone, PartialEq, Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// Returns the serving status of `service`, or of the whole server if it is empty.
pub async fn check(connection: &Connection, service: &str) -> Result<i32, Status> {
    let request = HealthCheckRequest { service: service.to_owned() };
    let response: HealthCheckResponse = connection.unary("/grpc.health.v1.Health/Check", request).await?;
    Ok(response.status)
}

/// Returns the name of a serving status.
#[must_use]
pub fn status_name(status: i32) -> &'static str {
    match status {
        SERVING => "SERVING",
        2 => "NOT_SERVING",
        3 => "SERVICE_UNKNOWN",
        _ => "UNKNOWN",
    }
}
