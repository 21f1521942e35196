//! Addresses that move between hosts.

use std::net::IpAddr;
use std::time::Duration;

use coracle_host_net::FloatingAddresses;
use coracle_host_net::lab::Namespace;
use coracle_testkit::wait_for;

const TIMEOUT: Duration = Duration::from_secs(60);

pub fn sh(namespace: &Namespace, script: String) -> String {
    let output = namespace.run(move || std::process::Command::new("sh").args(["-ec", &script]).output());
    let output = output.expect("sh");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn finds_addresses_that_are_taken_or_reserved() {
    let host = Namespace::new();
    let neighbor = Namespace::new();
    let peer = neighbor.run(nix::unistd::gettid);
    sh(
        &host,
        format!("ip link add veth0 up type veth peer name veth1 netns {peer}; ip address add 192.0.2.1/24 dev veth0"),
    );
    sh(&neighbor, "ip link set veth1 up; ip address add 192.0.2.2/24 dev veth1".to_owned());
    let is_taken = |last: u8| {
        host.block_on(async move || {
            let addresses = FloatingAddresses::new().expect("netlink");
            let ip = IpAddr::from([192, 0, 2, last]);
            let interface = addresses.interface_for(ip).await.expect("list")?;
            Some(addresses.is_taken(&interface, ip).await.expect("neighbors"))
        })
    };
    wait_for("the neighbor is found", TIMEOUT, || is_taken(2) == Some(true));
    assert_eq!([0, 3, 255].map(is_taken), [None, Some(false), None]);
}

#[test]
fn holds_announces_and_releases_addresses() {
    const MAC: &str = "02:00:00:00:00:0a";
    let holder = Namespace::new();
    let neighbor = Namespace::new();
    let peer = neighbor.run(nix::unistd::gettid);
    sh(&holder, format!("ip link add veth0 address {MAC} up type veth peer name veth1 netns {peer}"));
    sh(&holder, "ip address add 192.0.2.1/24 dev veth0; ip address add 2001:db8::1/64 dev veth0 nodad".to_owned());
    sh(&neighbor, "ip link set veth1 up; ip address add 192.0.2.2/24 dev veth1".to_owned());
    for ip in ["192.0.2.100", "2001:db8::100"].map(|ip| ip.parse::<IpAddr>().expect("address")) {
        let is_held = || sh(&holder, "ip address".to_owned()).contains(&format!("{ip}/"));
        let hold = |lifetime| {
            holder.block_on(async move || {
                let addresses = FloatingAddresses::new().expect("netlink");
                let interface = addresses.interface_for(ip).await.expect("list").expect("an interface");
                addresses.hold(&interface, ip, lifetime).await.expect("hold");
                interface.announce(ip).expect("announce");
            });
        };
        sh(&neighbor, format!("ip neighbor add {ip} dev veth1 lladdr 02:00:00:00:00:99 nud stale"));
        wait_for("the neighbor has the new holder", TIMEOUT, || {
            hold(None);
            sh(&neighbor, format!("ip neighbor show {ip}")).contains(MAC)
        });
        assert!(is_held());
        holder.block_on(async move || FloatingAddresses::new()?.release(ip).await).expect("release");
        assert!(!is_held());
        hold(Some(Duration::from_secs(1)));
        wait_for("the address has expired", TIMEOUT, || !is_held());
    }
}

#[test]
fn a_single_address_has_the_subnet_of_its_route_and_is_never_released() {
    let host = Namespace::new();
    sh(&host, "ip link add eth0 up type veth peer name peer; ip link set peer up".to_owned());
    sh(&host, "ip address add 2001:db8:7::11/128 dev eth0 nodad noprefixroute".to_owned());
    sh(&host, "ip route add 2001:db8:7::/64 dev eth0; ip address add 198.51.100.9/32 dev eth0".to_owned());
    host.block_on(async move || {
        let addresses = FloatingAddresses::new().expect("netlink");
        let interface = addresses.interface_for("2001:db8:7::100".parse().expect("address")).await.expect("list");
        assert_eq!(interface.map(|interface| interface.name).as_deref(), Some("eth0"));

        for ip in ["2001:db8:7::11", "198.51.100.9"].map(|ip| ip.parse().expect("address")) {
            addresses.release(ip).await.expect("release");
            assert!(addresses.is_assigned(ip).await.expect("list"), "{ip}");
        }
    });
}
