//! The proxy's process: it serves without a failure while Coracle restarts, and exists only while it is needed.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_json::json;
use coracle_testkit::Lab;

use crate::cluster::host::{self, Host};

const UP: &str = "up --log warn,coracle_ingress::access=debug";
const PROCESSES: &str = r"{ grep -lsaP '^coracle\x00ingress-proxy' /proc/[0-9]*/cmdline || true; } | wc -l";
const TIMEOUT: Duration = Duration::from_secs(120);
const PAUSE: Duration = Duration::from_millis(20);
const BACKEND_PORT: u16 = 9000;

#[test]
fn the_proxy_outlives_coracle() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?];
    let result = scenario(&mut hosts[0]);
    host::with_logs(result, &hosts)
}

fn scenario(host: &mut Host) -> Result<()> {
    host.start(UP, "Ready after")?;
    ensure!(host.sh(PROCESSES)? == "0", "the proxy runs without an Ingress");
    let address = host.machine.address();
    let pid = host.process()?.pid().context("Coracle has exited")?;
    let network = std::fs::File::open(format!("/proc/{pid}/ns/net"))?;
    let network_path = PathBuf::from(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&network)));
    let backend = coracle_host::netns::run_in(&network_path, || TcpListener::bind((address, BACKEND_PORT)))??;
    std::thread::spawn(move || backend.incoming().flatten().for_each(|it| drop(std::thread::spawn(|| serve(it)))));
    let status =
        |name: &str| format!("curl -s -m 60 --noproxy '*' -o /dev/null -w '%{{http_code}}' -H Host:{name} {address}");
    deploy(host)?;
    for (name, expected) in [("web.test", "200"), ("alias.test", "200"), ("api.test", "502")] {
        host.prints(&status(name), expected)?;
    }
    host.process()?.wait_for_log("host=\"alias.test\" path=\"/\" status=200", TIMEOUT)?;

    let load = Load { proxy: (address, 80).into(), stop: AtomicBool::new(false), rounds: AtomicU32::new(0) };
    std::thread::scope(|scope| {
        let client = scope.spawn(|| coracle_host::netns::run_in(&network_path, || load.run()));
        let restarted = restart(host, &load);
        load.stop.store(true, Ordering::Relaxed);
        client.join().expect("no panic")?.context("a client failed").and(restarted)
    })?;
    host.prints(PROCESSES, "1")?;
    let metrics = "kubectl get --raw /api/v1/nodes/first/proxy/metrics";
    host.prints(&format!("{metrics} | grep -c '^coracle_ingress_requests_total{{code=\"200\"'"), "1")?;

    // A name that leads to the node itself works until a firewall guards it.
    host.prints(&status("node.test"), "200")?;
    host.sh("nft 'add table inet own; add chain inet own input { type filter hook input priority 0; policy drop; }
        add rule inet own input iif lo accept'")?;
    host.prints(&status("node.test"), "502")?;
    host.prints(&status("web.test"), "200")?;

    keep_the_last_valid_certificate(host)?;

    host.sh("kubectl delete ingress web")?;
    host.prints(PROCESSES, "0")?;
    deploy(host)?;
    host.prints(&status("web.test"), "200")?;
    host.stop()?;
    host.sh("coracle reset --yes --data-dir data")?;
    ensure!(host.sh(PROCESSES)? == "0", "the proxy runs after a reset");
    Ok(())
}

fn keep_the_last_valid_certificate(host: &mut Host) -> Result<()> {
    const FILES: &str = "ls data/node/last-valid-certificates | wc -l";
    let https = |name: &str| {
        format!("curl -sS -m 60 --noproxy '*' --cacert tls.crt --resolve {name}:443:127.0.0.1 https://{name}")
    };
    host.sh("openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=kept.test \
                 -addext subjectAltName=DNS:kept.test,DNS:later.test -keyout tls.key -out tls.crt 2>&1 &&
             kubectl create secret tls kept --cert tls.crt --key tls.key &&
             kubectl create ingress kept --rule 'kept.test/*=web:80,tls=kept'")?;
    host.prints(&https("kept.test"), "ok")?;
    host.sh(r#"kubectl patch secret kept -p '{"data": {"tls.key": ""}}'"#)?;
    host.prints(FILES, "1")?;

    // Only the new proxy knows the second name.
    host.stop()?;
    host.start(UP, "Ready after")?;
    host.sh("kubectl create ingress later --rule 'later.test/*=web:80,tls=kept'")?;
    host.prints(&https("later.test"), "ok")?;

    host.sh("kubectl delete ingress kept later")?;
    host.prints(FILES, "0")
}

fn deploy(host: &Host) -> Result<()> {
    let service =
        |name: &str, spec| json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec});
    let alias =
        |name: &str, port: u16| json!({"type": "ExternalName", "externalName": name, "ports": [{"port": port}]});
    let rules = [("web", 80), ("alias", 80), ("api", 443), ("node", BACKEND_PORT)].map(|(name, port)| {
        let backend = json!({"service": {"name": name, "port": {"number": port}}});
        json!({"host": format!("{name}.test"), "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}})
    });
    let list = json!({"apiVersion": "v1", "kind": "List", "items": [
        service("web", json!({"ports": [{"port": 80}]})),
        service("alias", alias("web.default", 80)),
        service("node", alias(&host.machine.address().to_string(), BACKEND_PORT)),
        service("api", alias("kubernetes.default", 443)),
        {"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
            "metadata": {"name": "web", "labels": {"kubernetes.io/service-name": "web"}},
            "ports": [{"name": "", "port": BACKEND_PORT}], "endpoints": [{"addresses": [host.machine.address().to_string()]}]},
        {"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "web"}, "spec": {"rules": rules}},
    ]});
    std::fs::write(host.machine.dir().join("objects.json"), list.to_string())?;
    host.sh("kubectl apply -f objects.json").map(drop)
}

/// The first process keeps the WebSocket, and the second ends once the third serves.
fn restart(host: &mut Host, load: &Load) -> Result<()> {
    for (signal, name) in [("TERM", "second"), ("KILL", "third")] {
        load.wait_for_rounds()?;
        host.process()?.stop(signal)?;
        load.wait_for_rounds()?;
        host.start(UP, "Ready after")?;
        host.sh(&format!("kubectl create ingress {name} --rule '{name}.test/*=web:80'"))?;
        host.prints(&format!("curl -sS -m 60 --noproxy '*' -H Host:{name}.test {}", load.proxy), "ok")?;
        host.prints(PROCESSES, "2")?;
    }
    host.sh("kubectl delete ingress second third")?;
    load.wait_for_rounds()
}

struct Load {
    proxy: SocketAddr,
    stop: AtomicBool,
    rounds: AtomicU32,
}

impl Load {
    /// Each round uses one WebSocket, a new connection, and one that is kept until the proxy announces its end.
    fn run(&self) -> Result<()> {
        let connect = || {
            let stream = TcpStream::connect(self.proxy)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            anyhow::Ok(BufReader::new(stream))
        };
        let mut socket = connect()?;
        let mut kept = connect()?;
        socket
            .get_mut()
            .write_all(b"GET / HTTP/1.1\r\nHost: web.test\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")?;
        ensure!(read_head(&mut socket)?.starts_with("HTTP/1.1 101"), "no upgrade");
        while !self.stop.load(Ordering::Relaxed) {
            socket.get_mut().write_all(b"\x89\0")?;
            socket.read_exact(&mut [0; 2]).context("the WebSocket was cut")?;
            get(&mut connect()?)?;
            if get(&mut kept)?.contains("Connection: close") {
                kept = connect()?;
            }
            self.rounds.fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(PAUSE);
        }
        Ok(())
    }

    fn wait_for_rounds(&self) -> Result<()> {
        let goal = self.rounds.load(Ordering::Relaxed) + 20;
        coracle_testkit::try_wait_for("the client", TIMEOUT, || {
            (self.rounds.load(Ordering::Relaxed) >= goal).then_some(())
        })
    }
}

fn get(stream: &mut BufReader<TcpStream>) -> Result<String> {
    stream.get_mut().write_all(b"GET / HTTP/1.1\r\nHost: web.test\r\n\r\n")?;
    let head = read_head(stream)?;
    ensure!(head.starts_with("HTTP/1.1 200"), "{head}");
    stream.read_exact(&mut [0; 2])?;
    Ok(head)
}

fn read_head(stream: &mut BufReader<TcpStream>) -> Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(stream.read_line(&mut head)? > 0, "the connection was closed");
    }
    Ok(head)
}

/// Answers `ok`, and echoes after an upgrade.
fn serve(stream: TcpStream) -> Result<()> {
    let mut writer = stream.try_clone()?;
    let mut reader = BufReader::new(stream);
    while !read_head(&mut reader)?.contains("websocket") {
        writer.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")?;
    }
    writer.write_all(b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")?;
    std::io::copy(&mut reader, &mut writer)?;
    Ok(())
}
