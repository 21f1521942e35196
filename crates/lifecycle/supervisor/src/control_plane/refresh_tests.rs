//! Certificate renewal and address changes under a running control plane.

use std::net::SocketAddr;
use std::sync::Arc;

use coracle_bootstrap::KubeconfigContext;
use coracle_client::ClientConfig;
use coracle_pki::CertificateInfo;
use jiff::{SignedDuration, Timestamp};

use super::refresh::Refresher;
use super::reload_tests::Plane;

async fn served_expiry(address: SocketAddr, ca_pem: &str) -> Timestamp {
    let tls = ClientConfig { ca_pem: Some(ca_pem.into()), ..ClientConfig::default() }.tls().expect("TLS");
    let tcp = tokio::net::TcpStream::connect(address).await.expect("connect");
    let stream = tokio_rustls::TlsConnector::from(Arc::new(tls)).connect(address.ip().into(), tcp).await;
    let stream = stream.expect("handshake");
    let chain = stream.get_ref().1.peer_certificates().expect("certificates");
    CertificateInfo::from_der(&chain[0]).expect("certificate").not_after
}

#[tokio::test(flavor = "multi_thread")]
async fn renews_certificates_without_a_restart() {
    let now = Timestamp::now();
    let issued_at = now - SignedDuration::from_hours(24 * 300);
    let plane = Plane::start_at(issued_at).await;
    let data_dir = &plane.config.data_dir;
    let ca_pem = &plane.credentials.ca_cert_pem;
    let admin = coracle_bootstrap::prepare_admin(data_dir, issued_at).expect("admin certificate");
    let access = KubeconfigContext {
        name: "coracle",
        server: "https://127.0.0.1:1",
        ca_cert_pem: ca_pem,
        client_cert_pem: &admin.cert_pem,
        client_key_pem: &admin.key_pem,
        server_name: None,
        data_dir: data_dir.root(),
    };
    let kubeconfig = data_dir.admin_kubeconfig();
    coracle_bootstrap::merge_kubeconfig(&kubeconfig, &access).expect("kubeconfig");
    let kubeconfig_before = std::fs::read_to_string(&kubeconfig).expect("read");
    let mut refresher = Refresher {
        config: plane.config.clone(),
        names: coracle_instance::Names::of(&plane.config.settings).expect("names"),
        addresses: plane.addresses.clone(),
        chooser: coracle_instance::host_address::AddressChooser::new(&[], &[], None),
        credentials: plane.credentials.clone(),
        admin: admin.clone(),
        api_port: plane.plane.listen.port(),
        server: plane.plane.server.clone(),
        kubelets: plane.plane.kubelets.clone(),
        cas: plane.plane.cas.clone(),
        kubelet: None,
    };
    assert!(!refresher.is_renewal_due(issued_at) && refresher.is_renewal_due(now));
    let expiry_before = served_expiry(plane.plane.listen, ca_pem).await;

    refresher.renew(now).await.expect("renew");

    assert!(!refresher.is_renewal_due(now));
    assert!(served_expiry(plane.plane.listen, ca_pem).await > expiry_before);
    assert_ne!(std::fs::read_to_string(&kubeconfig).expect("read"), kubeconfig_before);

    let expiry_before = served_expiry(plane.plane.listen, ca_pem).await;
    let kubeconfig_before = std::fs::read(&kubeconfig).expect("read");
    assert!(!refresher.was_renewed_on_disk());
    coracle_bootstrap::renew_leaves(data_dir, now + SignedDuration::from_mins(1)).expect("certs renew");
    assert!(refresher.was_renewed_on_disk());
    refresher.renew(now).await.expect("reload");
    assert!(served_expiry(plane.plane.listen, ca_pem).await > expiry_before);
    assert_ne!(std::fs::read(&kubeconfig).expect("read"), kubeconfig_before);
}
