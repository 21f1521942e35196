//! The conntrack settings, in a network namespace, which may not change the table's size.

use std::sync::Arc;

use coracle_host_net::Kernel;
use coracle_host_net::lab::Namespace;
use coracle_network::conntrack::Settings;
use coracle_network::{Config, Network, reset};

#[test]
fn sets_what_it_may_and_a_reset_restores_it() {
    let dir = tempfile::tempdir().expect("a directory");
    let pod_cidrs = vec!["10.244.0.0/24".parse().expect("a CIDR")];
    let config = Config { pod_cidrs, state_dir: Some(dir.path().to_owned()), ..Config::default() };
    Namespace::new().block_on(async move || {
        let read = || {
            ["max", "tcp_timeout_established"].map(|name| {
                let text = std::fs::read_to_string(format!("/proc/sys/net/netfilter/nf_conntrack_{name}"));
                text.expect("a sysctl").trim().parse::<u32>().expect("a number")
            })
        };
        let host = Arc::new(Kernel::new().expect("netlink"));
        let network = Network::start(config.clone(), host.clone()).await.expect("a network");
        let before = read();
        Settings { min: before[0] + 1, ..Settings::default() }.apply(&config, &*host).await;
        assert_eq!(read(), [before[0], 86_400]);
        drop(network);
        assert_eq!(reset(&config, &*host).await, []);
        assert_eq!(read(), before);
    });
}
