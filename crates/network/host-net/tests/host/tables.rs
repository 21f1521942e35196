//! Tables are applied to the kernel and read back with `nft`.

use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::sync::Arc;

use coracle_host_net::lab::Namespace;
use coracle_host_net::{HostNet, Kernel};
use coracle_nft::{
    ChainHook, Change, Data, Expr, Family, Field, Hook, Parts, Proto, Rule, Set, Table, Type, Value, Verdict,
};
use ipnet::IpNet;

const NAME: &str = "coracle-test";

fn apply(namespace: &Namespace, family: Family, changes: Vec<Change>) -> Result<(), String> {
    namespace.block_on(async move || {
        let kernel = Kernel::new().expect("netlink");
        kernel.apply(family, NAME, &changes).await.map_err(|error| error.chain())
    })
}

fn list(namespace: &Namespace) -> String {
    namespace.run(|| {
        let output = Command::new("nft").args(["list", "ruleset"]).output().expect("nft");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    })
}

fn net(text: &str) -> IpNet {
    text.parse().expect("a CIDR")
}

fn address(family: Family, last: u8) -> IpAddr {
    match family {
        Family::Ip => IpAddr::from([10, 0, 0, last]),
        Family::Ip6 => IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, u16::from(last)]),
    }
}

/// Every expression once.
fn everything(family: Family) -> Parts {
    let nets = match family {
        Family::Ip => [net("10.0.0.0/8"), net("10.0.0.1/32")],
        Family::Ip6 => [net("fd00::/16"), net("fd00::1/128")],
    };
    let all = || vec![Field::Destination, Field::L4Proto, Field::DestinationPort];
    let both = || vec![Field::Source, Field::Destination];
    let key = |last, port| vec![Value::Address(address(family, last)), Value::Proto(Proto::Tcp), Value::Port(port)];
    let mut parts = Parts::default();
    parts.set("verdicts", Set::verdicts(vec![Type::Address, Type::Proto, Type::Port]));
    parts.element("verdicts", key(1, 80), Some(Data::Verdict(Verdict::Goto("a".into()))));
    parts.element("verdicts", key(1, 81), Some(Data::Verdict(Verdict::Drop)));
    parts.set("targets", Set::map(vec![Type::Address, Type::Proto, Type::Port], vec![Type::Address, Type::Port]));
    let target = Data::Values(vec![Value::Address(address(family, 9)), Value::Port(8080)]);
    parts.element("targets", key(2, 80), Some(target));
    parts.set("pairs", Set::plain(vec![Type::Address, Type::Address]));
    parts.element("pairs", vec![Value::Address(address(family, 1)), Value::Address(address(family, 2))], None);
    parts.set("clients", Set::dynamic(vec![Type::Address], 60));
    let one = |expr: Expr| Rule::new(vec![expr, Expr::Counter]);
    let matches = vec![
        one(Expr::InInterface { name: "eth0".into(), not: false }),
        one(Expr::OutInterface { name: "eth0".into(), not: true }),
        one(Expr::Source { net: nets[0], not: false }),
        one(Expr::Destination { net: nets[1], not: true }),
        one(Expr::L4Proto(Proto::Udp)),
        Rule::new(vec![Expr::L4Proto(Proto::Tcp), Expr::DestinationPort(80), Expr::accept()]),
        one(Expr::SourceLocal { not: false }),
        one(Expr::DestinationLocal { not: true }),
        one(Expr::CtNew),
        one(Expr::CtInvalid),
        one(Expr::CtDnat { not: false }),
        one(Expr::CtDnat { not: true }),
        one(Expr::Mark { value: 0x4000, mask: 0x4000, not: false }),
        one(Expr::InSet { fields: both(), set: "pairs".into(), not: false }),
        one(Expr::InSet { fields: both(), set: "pairs".into(), not: true }),
        Rule::new(vec![Expr::MarkOr(0x4000)]).comment("why"),
        Rule::new(vec![Expr::MarkXor(0x4000)]),
        Rule::new(vec![Expr::Reject]),
        Rule::new(vec![Expr::r#return()]),
    ];
    parts.base_chain("at-filter", ChainHook::filter(Hook::Input, -10), matches);
    let to = address(family, 7);
    let port = 8080;
    let target = |last| SocketAddr::new(address(family, last), 8000 + u16::from(last));
    let nat = vec![
        Rule::new(vec![Expr::VerdictMap { fields: all(), map: "verdicts".into() }]),
        Rule::new(vec![Expr::DnatMap { fields: all(), map: "targets".into() }]),
        Rule::new(vec![Expr::L4Proto(Proto::Tcp), Expr::DnatRandom(vec![target(7), target(8)])]),
        Rule::new(vec![Expr::GotoRandom(vec!["a".into(), "b".into(), "a".into()])]),
        Rule::new(vec![Expr::GotoRandom(vec!["b".into()])]),
    ];
    parts.base_chain("at-nat", ChainHook::nat(Hook::Prerouting, -100), nat);
    parts.base_chain("at-post", ChainHook::nat(Hook::Postrouting, 100), vec![Rule::new(vec![Expr::Masquerade])]);
    let update = Expr::Update { fields: vec![Field::Source], set: "clients".into() };
    let dnat = Rule::new(vec![Expr::L4Proto(Proto::Tcp), Expr::Dnat { address: to, port }]);
    parts.chain("a", vec![Rule::new(vec![update]), dnat]);
    parts.chain("b", vec![Rule::new(vec![Expr::jump("a")])]);
    parts
}

/// Our netlink messages must give the same table as `nft` gives for its text.
fn check(family: Family) {
    let namespace = Namespace::new();
    let desired = everything(family);
    let mut changes = vec![Change::ReplaceTable];
    changes.extend(desired.changes_from_empty());
    apply(&namespace, family, changes.clone()).expect("applied");
    let ours = list(&namespace);
    assert_loads(&ours);
    assert!(ours.contains("numgen random mod 3 vmap { 0 : goto a, 1 : goto b, 2 : goto a }"), "{ours}");
    apply(&namespace, family, changes).expect("replaced");
    apply(&namespace, family, desired.changes_to(&Parts::default())).expect("emptied");
    assert_eq!(list(&namespace), format!("table {family} {NAME} {{\n}}\n"));
    apply(&namespace, family, vec![Change::DeleteTable]).expect("deleted");
    apply(&namespace, family, vec![Change::DeleteTable]).expect("deleted again");
    assert_eq!(list(&namespace), "");
    let text = Table { family, name: NAME.to_owned(), parts: desired }.to_string();
    namespace.run(move || {
        let output = Command::new("nft").arg(text).output().expect("nft");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    });
    // The only difference: `nft` keeps a random choice of one target.
    assert_eq!(list(&namespace).replace("numgen random mod 1 vmap { 0 : goto b }", "goto b"), ours);
}

#[test]
fn every_expression_of_ipv4() {
    check(Family::Ip);
}

#[test]
fn every_expression_of_ipv6() {
    check(Family::Ip6);
}

/// More elements than one netlink attribute can hold.
#[test]
fn applies_thousands_of_endpoints() {
    let namespace = Namespace::new();
    let name = |i: usize| format!("endpoint-{i:0>100}");
    let with = |count: usize| {
        let mut parts = Parts::default();
        (0..count).for_each(|i| parts.chain(name(i), Vec::new()));
        parts.chain("service", vec![Rule::new(vec![Expr::GotoRandom((0..count).map(name).collect())])]);
        parts.set("ports", Set::verdicts(vec![Type::Port]));
        for i in 0..count {
            let port = Value::Port(u16::try_from(i).expect("fits a port"));
            parts.element("ports", vec![port], Some(Data::Verdict(Verdict::Goto(name(i)))));
        }
        parts
    };
    let many = with(3000);
    let more = with(3001);
    let mut changes = vec![Change::ReplaceTable];
    changes.extend(many.changes_from_empty());
    apply(&namespace, Family::Ip, changes).expect("applied");
    apply(&namespace, Family::Ip, many.changes_to(&more)).expect("endpoint added");
    apply(&namespace, Family::Ip, more.changes_to(&many)).expect("endpoint removed");
    let text = list(&namespace);
    assert_eq!(text.matches("numgen random mod 3000").count(), 1);
    assert!(text.contains("2999 : goto endpoint-") && !text.contains("3000 : goto"));
}

#[test]
fn failed_transaction_changes_nothing() {
    let namespace = Namespace::new();
    apply(&namespace, Family::Ip, vec![Change::ReplaceTable]).expect("applied");
    let before = list(&namespace);
    let chain = Change::AddChain { name: "a".to_owned(), hook: None };
    let rule = Change::AddRule { chain: "a".to_owned(), rule: Rule::new(vec![Expr::jump("missing")]) };
    let error = apply(&namespace, Family::Ip, vec![chain, rule]).expect_err("the chain does not exist");
    assert!(error.starts_with("change nftables table ip coracle-test: "), "{error}");
    assert_eq!(list(&namespace), before);
}

/// One `Kernel` is shared by many tasks.
#[test]
fn concurrent_transactions_do_not_interleave() {
    let namespace = Namespace::new();
    namespace.block_on(async || {
        let kernel = Arc::new(Kernel::new().expect("netlink"));
        let tasks: Vec<_> = (0..16)
            .map(|i| {
                let kernel = kernel.clone();
                tokio::spawn(async move {
                    let table = format!("coracle-{i}");
                    for _ in 0..5 {
                        kernel.apply(Family::Ip, &table, &[Change::ReplaceTable]).await.expect("applied");
                        assert!(kernel.has_table(Family::Ip, &table).await.expect("listed"));
                    }
                })
            })
            .collect();
        for task in tasks {
            task.await.expect("no panic");
        }
    });
    assert_eq!(list(&namespace).matches("table ip coracle-").count(), 16);
}

/// The kernel reports each rejected message, and drops the reports that the socket cannot hold.
#[test]
fn reports_the_first_of_many_errors_and_goes_on() {
    Namespace::new().block_on(async || {
        let kernel = Kernel::new().expect("netlink");
        let missing: Vec<Change> = (0..5000).map(|i| Change::DeleteChain(format!("c{i}"))).collect();
        let error = kernel.apply(Family::Ip, NAME, &missing).await.expect_err("no such chains").chain();
        assert!(error.ends_with("No such file or directory (os error 2): chain c0"), "{error}");

        kernel.apply(Family::Ip, NAME, &[Change::ReplaceTable]).await.expect("applied");
        assert_eq!(kernel.tables(Family::Ip).await.expect("listed"), [NAME]);
    });
}

#[test]
fn ranges_may_touch_and_reach_the_highest_key() {
    let namespace = Namespace::new();
    let mut parts = Parts::default();
    parts.set("ports", Set::plain(vec![Type::Port]).of_ranges());
    for (first, last) in [(1, 255), (256, 256), (60_000, u16::MAX)] {
        parts.element("ports", vec![Value::PortRange(first, last)], None);
    }

    apply(&namespace, Family::Ip, [vec![Change::ReplaceTable], parts.changes_from_empty()].concat()).expect("applied");
    let text = list(&namespace);
    assert!(text.contains("elements = { 1-255, 256, 60000-65535 }"), "{text}");
}

/// The notifications of so many rules overflow the socket, and the one that ends the transaction is lost.
#[test]
fn the_flush_of_one_long_chain_is_reported_and_found() {
    Namespace::new().block_on(async || {
        let mut parts = Parts::default();
        parts.chain("long", vec![Rule::new(vec![Expr::accept()]); 20_000]);
        parts.chain("short", vec![Rule::new(vec![Expr::accept()])]);
        let changes = [vec![Change::ReplaceTable], parts.changes_from_empty()].concat();
        let other = Kernel::new().expect("netlink");
        other.apply(Family::Ip, NAME, &changes).await.expect("applied");

        let kernel = Kernel::new().expect("netlink");
        let mut events = kernel.ruleset_events();
        assert!(!kernel.lacks_rules(Family::Ip, NAME, &parts).await.expect("listed"));
        other.apply(Family::Ip, NAME, &[Change::FlushChain("long".to_owned())]).await.expect("flushed");

        let reported = async { while !events.next().await.affects(Family::Ip, NAME) {} };
        tokio::time::timeout(std::time::Duration::from_secs(120), reported).await.expect("an event for the table");
        assert!(kernel.lacks_rules(Family::Ip, NAME, &parts).await.expect("listed"));
    });
}

#[test]
fn a_port_guard_with_a_flushed_chain_counts_as_missing() {
    Namespace::new().block_on(async || {
        let kernel = Kernel::new().expect("netlink");
        assert!(!kernel.has_port_guard(NAME).await.expect("listed"));
        kernel.guard_ports(NAME, &Default::default()).await.expect("guarded");
        assert!(kernel.has_port_guard(NAME).await.expect("listed"));

        assert!(
            Command::new("nft").args(["flush", "chain", "bridge", NAME, "forward"]).status().expect("nft").success()
        );
        assert!(!kernel.has_port_guard(NAME).await.expect("listed"));
    });
}

/// Loads a saved ruleset into a new namespace, as the next boot does.
fn assert_loads(saved: &str) {
    let namespace = Namespace::new();
    let text = saved.to_owned();
    let output = namespace.run(move || Command::new("nft").arg(text).output().expect("nft"));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn a_saved_port_guard_loads_without_its_links() {
    let namespace = Namespace::new();
    namespace.block_on(async || {
        coracle_host_net::lab::ip("link add cor0123456789ab type veth peer name pod");
        let ports = [("cor0123456789ab".to_owned(), vec![address(Family::Ip, 2), address(Family::Ip6, 2)])];
        Kernel::new().expect("netlink").guard_ports(NAME, &ports.into()).await.expect("guarded");
    });

    let saved = list(&namespace);
    assert_eq!(saved.matches("cor0123456789ab").count(), 3, "{saved}");
    assert_loads(&saved);
}

#[test]
fn the_routing_rule_has_the_protocol_that_networkd_spares() {
    Namespace::new().run(|| {
        let ip = coracle_host_net::lab::ip;
        let delivery = coracle_host_net::ipvs::LocalDelivery { family: Family::Ip, mark: 0x1000, table: 77 };
        ip("link set lo up");
        // The rule of an earlier release.
        ip("rule add priority 90 fwmark 0x1000/0x1000 table 77");

        delivery.add().and_then(|()| delivery.add()).expect("added");
        assert_eq!(ip("-details rule").matches("lookup 77 proto kernel").count(), 1);
        delivery.remove().expect("removed");
        assert!(!ip("rule").contains("lookup 77"));
    });
}
