//! A host that reaches registries through an HTTP proxy only.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use coracle_testkit::{Cluster, Options, Registry, busybox_files, write_layout};

use super::SOON;

/// This name does not resolve; only the proxy can reach it.
const HOST: &str = "registry.test";

/// An HTTP proxy that tunnels connections to one server and records the requests.
struct Proxy {
    port: u16,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Proxy {
    fn to(server: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("bound").port();
        let requests = Arc::new(Mutex::new(Vec::new()));
        let recorded = requests.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let server = server.clone();
                let recorded = recorded.clone();
                // A disconnect by either side ends only this connection.
                std::thread::spawn(move || drop(relay(client, &server, &recorded)));
            }
        });
        Self { port, requests }
    }
}

fn relay(mut client: TcpStream, server: &str, recorded: &Mutex<Vec<String>>) -> std::io::Result<()> {
    let mut from_client = BufReader::new(client.try_clone()?);
    let mut request = String::new();
    while !request.ends_with("\r\n\r\n") {
        if from_client.read_line(&mut request)? == 0 {
            return Ok(());
        }
    }
    recorded.lock().expect("no panic").push(request);
    let mut server = TcpStream::connect(server)?;
    client.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n")?;
    let mut to_server = server.try_clone()?;
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut from_client, &mut to_server);
        let _ = to_server.shutdown(Shutdown::Write);
    });
    std::io::copy(&mut server, &mut client)?;
    client.shutdown(Shutdown::Write)
}

pub fn pulls_from_a_registry(options: Options) {
    let dir = tempfile::tempdir().expect("directory");
    let registry = Registry::start_secure(HOST).expect("the registry starts");
    let layout = dir.path().join("busybox");
    write_layout(&layout, "1.0", &busybox_files().expect("busybox")).expect("layout");
    registry.push(&layout, "1.0", "busybox:1.0").expect("push");
    let address = registry.image("");
    let proxy = Proxy::to(address.trim_end_matches('/').to_owned());
    let environment = [
        ("HTTPS_PROXY".to_owned(), format!("http://me:secret@127.0.0.1:{}", proxy.port)),
        ("SSL_CERT_FILE".to_owned(), registry.certificate().display().to_string()),
    ];
    let cluster = Cluster::start(Options { environment: environment.to_vec(), ..options }).expect("the cluster starts");
    let kubectl = cluster.kubectl("default");
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: far}}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{{name: main, image: '{HOST}/busybox:1.0', command: [sleep, '3600']}}]
"
    ));
    kubectl.wait("pod/far", ".status.phase", "Running", SOON);
    let requests = proxy.requests.lock().expect("no panic");
    let requested = format!("CONNECT {HOST}:443 HTTP/1.1\r\n");
    assert!(!requests.is_empty() && requests.iter().all(|request| request.starts_with(&requested)), "{requests:?}");
    assert!(requests.iter().all(|request| request.contains("Proxy-Authorization: Basic bWU6c2VjcmV0\r\n")));
}
