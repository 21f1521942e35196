//! gRPC probes.

use std::time::Duration;

use coracle_grpc::{Code, Connection, Status, describe, health};
use http::HeaderValue;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};

use super::{Outcome, tcp};

/// Sends one health check. Error messages match upstream's prober.
pub(super) async fn probe(host: &str, port: u16, service: &str, limit: Duration) -> Outcome {
    let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    let timed_out = format!(
        "timeout: failed to connect service {address:?} within {}s: context deadline exceeded",
        limit.as_secs()
    );
    let deadline = Instant::now() + limit;
    let Ok(Ok(tcp)) = timeout_at(deadline, tcp::dial(host, port, limit)).await else {
        return Outcome::NoConnection(timed_out);
    };

    let result = timeout_at(deadline, check(tcp, &address, service, limit)).await.unwrap_or(Err(timed_out));
    result.map_or_else(Outcome::Failure, |()| Outcome::Success)
}

async fn check(tcp: TcpStream, address: &str, service: &str, limit: Duration) -> Result<(), String> {
    let failed = |cause: String| format!("error: health rpc probe failed: {cause}");
    let origin =
        format!("http://{address}").parse().map_err(|error: http::uri::InvalidUri| failed(error.to_string()))?;
    let response = async {
        let connection = Connection::handshake(tcp, origin).await?.with_deadline(limit);
        let user_agent = format!("kube-probe/{} grpc-go/1.0", coracle_api_meta::KubeVersion::DEFAULT);
        let user_agent = HeaderValue::try_from(user_agent).expect("a version is a valid header");
        health::check(&connection.with_metadata("user-agent", user_agent), service).await
    };
    let is_transport_error = |status: &Status| std::error::Error::source(status).is_some();
    match response.await {
        Ok(health::SERVING) => Ok(()),
        Ok(other) => Err(format!("service unhealthy (responded with {:?})", health::status_name(other))),
        Err(status) if is_transport_error(&status) => Err(failed(describe(&status))),
        Err(status) if status.code() == Code::Unimplemented => Err(
            "error: this server does not implement the grpc health protocol (grpc.health.v1.Health): unknown service grpc.health.v1.Health".to_owned(),
        ),
        Err(status) => Err(failed(format!("rpc error: code = {}", status.code() as i32))),
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use bytes::Bytes;
    use http_body_util::{BodyExt, StreamBody};
    use hyper::body::{Frame, Incoming};
    use hyper_util::rt::{TokioExecutor, TokioIo};

    use super::*;

    /// Reports the service `good` as serving, `bad` as not serving, and others as not found.
    async fn serve_health(request: http::Request<Incoming>) -> Result<http::Response<ResponseBody>, Infallible> {
        assert_eq!(request.uri().path(), "/grpc.health.v1.Health/Check");
        assert_eq!(request.headers()["grpc-timeout"], "10000000u", "the probe's timeout of 10 s");
        let body = request.into_body().collect().await.expect("body").to_bytes();
        let (data, status) = match body.get(7..) {
            Some(b"good") => (vec![0, 0, 0, 0, 2, 8, 1], "0"),
            Some(b"bad") => (vec![0, 0, 0, 0, 2, 8, 2], "0"),
            _ => (Vec::new(), "5"),
        };
        let trailers = http::HeaderMap::from_iter([(
            http::HeaderName::from_static("grpc-status"),
            http::HeaderValue::from_static(status),
        )]);
        let frames = [Ok(Frame::data(Bytes::from(data))), Ok(Frame::trailers(trailers))];
        Ok(http::Response::new(StreamBody::new(futures::stream::iter(frames))))
    }

    type ResponseBody = StreamBody<futures::stream::Iter<std::array::IntoIter<Result<Frame<Bytes>, Infallible>, 2>>>;

    #[tokio::test]
    async fn reports_the_serving_status() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("listen");
        let port = listener.local_addr().expect("address").port();
        let server = tokio::spawn(async move {
            while let Ok((tcp, _)) = listener.accept().await {
                let service = hyper::service::service_fn(serve_health);
                let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                tokio::spawn(server.serve_connection(TokioIo::new(tcp), service));
            }
        });
        let check_service = async |service| probe("127.0.0.1", port, service, Duration::from_secs(10)).await;
        assert_eq!(check_service("good").await, Outcome::Success);
        assert_eq!(
            check_service("bad").await,
            Outcome::Failure("service unhealthy (responded with \"NOT_SERVING\")".to_owned())
        );
        assert_eq!(
            check_service("other").await,
            Outcome::Failure("error: health rpc probe failed: rpc error: code = 5".to_owned())
        );
        server.abort();
        let _ = server.await;
        let outcome = probe("127.0.0.1", port, "", Duration::from_secs(1)).await;
        let Outcome::NoConnection(error) = outcome else { panic!("{outcome:?}") };
        assert!(error.starts_with("timeout: failed to connect service \"127.0.0.1:"), "{error}");
    }
}
