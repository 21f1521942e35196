//! Measures the baseline cost of HTTP/2 and TLS, with a server that uses the API server's libraries and settings but
//! only returns the bytes of a pod. `floor [COUNT]` prints its CPU time per response. 16 clients send requests from
//! another process, as in `coracle bench api`.

#![allow(clippy::print_stdout, clippy::print_stderr)]
#![allow(clippy::disallowed_methods)]

use std::convert::Infallible;
use std::process::Stdio;
use std::sync::Arc;

use bytes::Bytes;
use coracle_client::{Client, ClientConfig};
use coracle_pki::Authority;
use futures::StreamExt as _;
use http::{Method, Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// The same allocator as in the binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const CLIENTS: usize = 16;
/// Stored size of a pod from `coracle bench api`.
const RESPONSE_BYTES: usize = 1900;

/// Returns the user and system CPU time of this process, in seconds.
fn cpu() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").expect("proc");
    let fields: Vec<&str> = stat.rsplit_once(')').expect("name").1.split_whitespace().collect();
    let ticks: f64 = fields[11..13].iter().map(|field| field.parse::<f64>().expect("number")).sum();
    ticks / 100.0
}

async fn send_requests(address: &str, count: usize) {
    let config =
        ClientConfig { server: format!("https://{address}"), insecure_skip_tls_verify: true, ..Default::default() };
    let client = &Client::connect(config, "floor").expect("client");
    let path = "/api/v1/namespaces/coracle-bench/pods/bench-1";
    let calls = futures::stream::iter(0..count).map(|_| client.call(Method::GET, path, "", Vec::new()));
    calls.buffer_unordered(CLIENTS).for_each(async |response| drop(response.expect("response"))).await;
}

fn tls() -> rustls::ServerConfig {
    let hour = jiff::SignedDuration::from_hours(1);
    let (_, issued) = Authority::create("floor", jiff::Timestamp::now(), hour).expect("certificate");
    let chain = vec![CertificateDer::from_pem_slice(issued.cert_pem.as_bytes()).expect("certificate")];
    let key = PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).expect("key");
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let mut config = builder.expect("versions").with_no_client_auth().with_single_cert(chain, key).expect("TLS");
    config.alpn_protocols = vec![b"h2".to_vec()];
    config
}

#[tokio::main]
async fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).filter(|word| word != "--bench").collect();
    if let [address, count] = &arguments[..] {
        return send_requests(address, count.parse().expect("a number")).await;
    }
    let count: u32 = arguments.first().map_or(100_000, |count| count.parse().expect("a number"));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("port");
    let address = listener.local_addr().expect("address").to_string();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(tls()));
    let response = Bytes::from(vec![b'x'; RESPONSE_BYTES]);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            let response = response.clone();
            tokio::spawn(async move {
                let stream = acceptor.accept(stream).await.expect("handshake");
                let service = hyper::service::service_fn(|_: Request<Incoming>| {
                    let response = response.clone();
                    async { Ok::<_, Infallible>(Response::new(Full::new(response))) }
                });
                Builder::new(TokioExecutor::new()).http2_only().serve_connection(TokioIo::new(stream), service).await
            });
        }
    });
    let program = std::env::current_exe().expect("program");
    let before = cpu();
    let mut client = tokio::process::Command::new(program);
    let done = client.args([&address, &count.to_string()]).stdin(Stdio::null()).status().await.expect("client");
    assert!(done.success());
    println!("{:.4} ms CPU each", (cpu() - before) * 1e3 / f64::from(count));
}
