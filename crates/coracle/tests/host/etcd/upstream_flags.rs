//! API servers on one etcd, with upstream's flags and certificates from plain `openssl`.

use anyhow::Result;
use coracle_testkit::{Lab, coracle_binary, etcd_program};

use crate::cluster::host::{self, Host};

/// Without extensions, OpenSSL before 3.2 issues X.509 version 1. Later releases need `req -x509v1`.
const CERTIFICATES: &str = "key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
    openssl req -x509 $key -subj /CN=ca -keyout ca.key -out ca.crt
    openssl req -x509 $key -subj /CN=server -keyout server.key -out server.crt -CA ca.crt -CAkey ca.key \
        -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1
    openssl req $key -subj /O=system:masters/CN=client -keyout client.key -out client.csr
    openssl req -x509v1 -config /dev/null -in client.csr -CA ca.crt -CAkey ca.key -out client.crt ||
        openssl x509 -req -in client.csr -CA ca.crt -CAkey ca.key -out client.crt
    openssl x509 -in client.crt -noout -text | grep 'Version: 1 '";
const ETCD: &str = "--data-dir=/run/etcd --listen-client-urls=https://127.0.0.1:2379 --client-cert-auth \
    --advertise-client-urls=https://127.0.0.1:2379 --cert-file=server.crt --key-file=server.key --trusted-ca-file=ca.crt";
const API_SERVER: &str = "apiserver --etcd-servers=https://127.0.0.1:2379 --etcd-cafile=ca.crt --etcd-certfile=client.crt \
    --etcd-keyfile=client.key --tls-cert-file=server.crt --tls-private-key-file=server.key --client-ca-file=ca.crt \
    --service-account-signing-key-file=server.key";
const KUBECTL: &str = "kubectl --certificate-authority=ca.crt --client-certificate=client.crt --client-key=client.key";

#[test]
fn two_servers_share_an_etcd_with_no_further_file_and_a_version_1_certificate() -> Result<()> {
    let lab = Lab::new()?;
    let hosts = [Host::new(&lab, "master")?];
    host::with_logs(scenario(&hosts[0]), &hosts)
}

fn scenario(host: &Host) -> Result<()> {
    host.sh(CERTIFICATES)?;
    let etcd = etcd_program("etcd").display().to_string();
    let spawn = |log: &str, program: &str, arguments: &str| {
        host.machine.spawn(log, host.machine.command(program).args(arguments.split_whitespace()))
    };
    let mut processes = vec![spawn("etcd", &etcd, ETCD)?];
    processes[0].wait_for_log("serving client traffic", host::TIMEOUT)?;
    let kubectl = |port: u16, arguments: &str| format!("{KUBECTL} --server=https://127.0.0.1:{port} {arguments}");
    for port in [6443, 6444] {
        let arguments = format!("{API_SERVER} --secure-port={port} --data-dir={port}");
        processes.push(spawn(&port.to_string(), coracle_binary(), &arguments)?);
        host.prints(&kubectl(port, "get --raw /readyz"), "ok")?;
    }
    host.sh(&kubectl(6443, "create secret generic shared --from-literal=key=value"))?;
    host.prints(&kubectl(6444, "get secret shared -o jsonpath='{.data.key}'"), "dmFsdWU=")
}
