//! A model of nftables: it applies changes, rejects what the kernel rejects, and evaluates packets.

use std::net::IpAddr;

use coracle_nft::{Chain, Change, Data, Expr, Field, Key, Parts, Proto, Value, Verdict};

/// The first packet of a connection.
#[derive(Debug, Clone, Copy)]
pub struct Packet {
    pub source: IpAddr,
    pub destination: IpAddr,
    /// `None` for a protocol without ports.
    pub protocol: Option<Proto>,
    pub port: u16,
    pub from_bridge: bool,
    pub to_bridge: bool,
    pub from_host: bool,
    pub mark: u32,
}

#[derive(Default)]
pub struct Kernel {
    pub parts: Parts,
}

impl Kernel {
    pub fn apply(&mut self, changes: Vec<Change>) {
        let parts = &mut self.parts;
        for change in changes {
            match change {
                Change::AddSet { name, set } => assert!(parts.sets.insert(name, set).is_none()),
                Change::AddChain { name, hook } => {
                    assert!(parts.chains.insert(name, Chain { hook, rules: Vec::new() }).is_none());
                }
                Change::FlushChain(name) => parts.chains.get_mut(&name).expect("the chain").rules.clear(),
                Change::AddRule { chain, rule } => parts.chains.get_mut(&chain).expect("the chain").rules.push(rule),
                Change::DeleteElements { set, keys } => {
                    assert!(keys.into_iter().all(|key| parts.elements.remove(&(set.clone(), key)).is_some()));
                }
                Change::AddElements { set, elements } => {
                    assert!(parts.sets.contains_key(&set));
                    for (key, data) in elements {
                        assert!(parts.elements.insert((set.clone(), key), data).is_none());
                    }
                }
                Change::DeleteChain(name) => assert!(parts.chains.remove(&name).is_some()),
                Change::DeleteSet(name) => {
                    assert!(parts.sets.remove(&name).is_some());
                    parts.elements.retain(|(set, _), _| *set != name);
                }
                Change::ReplaceTable | Change::DeleteTable => panic!("the planner does not replace the table"),
            }
        }
    }

    /// Returns whether the packet passes the base chain, and the number of rules that it met.
    pub fn evaluate(&self, chain: &str, packet: &Packet) -> (bool, usize) {
        let mut rules = 0;
        (self.run(chain, packet, &mut rules).unwrap_or(true), rules)
    }

    /// `None` if the chain returns.
    fn run(&self, chain: &str, packet: &Packet, rules: &mut usize) -> Option<bool> {
        for rule in &self.parts.chains[chain].rules {
            *rules += 1;
            match self.verdict(&rule.exprs, packet) {
                None => {}
                Some(Verdict::Accept) => return Some(true),
                Some(Verdict::Drop) => return Some(false),
                Some(Verdict::Return) => return None,
                Some(Verdict::Goto(next)) => return self.run(next, packet, rules),
                Some(Verdict::Jump(next)) => {
                    if let Some(accepted) = self.run(next, packet, rules) {
                        return Some(accepted);
                    }
                }
            }
        }
        None
    }

    fn verdict<'a>(&'a self, exprs: &'a [Expr], packet: &Packet) -> Option<&'a Verdict> {
        for expr in exprs {
            let matches = match expr {
                Expr::CtEstablished => false,
                Expr::Counter => true,
                Expr::SourceLocal { not: false } => packet.from_host,
                Expr::Mark { value, mask, not } => (packet.mark & mask == *value) != *not,
                Expr::InInterface { not: false, .. } => packet.from_bridge,
                Expr::OutInterface { not, .. } => packet.to_bridge != *not,
                Expr::L4Proto(protocol) => packet.protocol == Some(*protocol),
                Expr::DestinationPort(port) => packet.port == *port,
                Expr::InSet { fields, set, not: false } => self.lookup(set, fields, packet).is_some(),
                Expr::VerdictMap { fields, map } => match self.lookup(map, fields, packet)? {
                    Some(Data::Verdict(verdict)) => return Some(verdict),
                    other => panic!("not a verdict: {other:?}"),
                },
                Expr::Verdict(verdict) => return Some(verdict),
                other => panic!("unexpected expression {other:?}"),
            };
            if !matches {
                break;
            }
        }
        None
    }

    fn lookup(&self, set: &str, fields: &[Field], packet: &Packet) -> Option<&Option<Data>> {
        let value = |field: &Field| match field {
            Field::Source => Some(Value::Address(packet.source)),
            Field::Destination => Some(Value::Address(packet.destination)),
            Field::L4Proto => packet.protocol.map(Value::Proto),
            Field::DestinationPort => Some(Value::Port(packet.port)),
        };
        let key: Key = fields.iter().map(value).collect::<Option<_>>()?;
        if !self.parts.sets[set].interval {
            return self.parts.elements.get(&(set.to_owned(), key));
        }
        let elements = self.parts.elements.range((set.to_owned(), Key::new())..).take_while(|((of, _), _)| of == set);
        let mut found = elements.filter(|((_, range), _)| match (range[0], key[0]) {
            (Value::AddressRange(first, last), Value::Address(address)) => (first..=last).contains(&address),
            (Value::PortRange(first, last), Value::Port(port)) => (first..=last).contains(&port),
            other => panic!("not a range: {other:?}"),
        });
        let (_, data) = found.next()?;
        assert!(found.next().is_none(), "ranges overlap in {set}");
        Some(data)
    }
}
