//! Encodes the changes to one nftables table.

use coracle_nft::{ChainHook, ChainType, Hook};
use nix::libc;

use super::{ANONYMOUS_MAP, Family, LIST_ELEMENT, TABLE, USERDATA_COMMENT, chain, element, message, rule, set};
use crate::netlink::flags::{APPEND, CREATE, EXCLUSIVE, IF_EMPTY};
use crate::netlink::wire::{self, Attrs};
use crate::netlink::{Exprs, Message};

/// Elements per message: their nested attribute must stay below 64 KiB, and an element with a chain name takes up to
/// 200 bytes.
const ELEMENTS_PER_MESSAGE_MAX: usize = 250;
/// What fits into the 256 bytes of a rule's user data.
const COMMENT_BYTES_MAX: usize = 253;

/// The type of a set's keys or values. The numbers are those by which `nft` prints them.
#[derive(Clone, Copy)]
pub(crate) struct DataType {
    id: u32,
    pub bytes: u32,
}

impl DataType {
    pub(crate) const VERDICT: DataType = DataType { id: libc::NFT_DATA_VERDICT, bytes: 0 };
    const INTEGER: DataType = DataType { id: 4, bytes: 4 };
    pub(crate) const IPV4: DataType = DataType { id: 7, bytes: 4 };
    pub(crate) const IPV6: DataType = DataType { id: 8, bytes: 16 };
    pub(crate) const PROTOCOL: DataType = DataType { id: 12, bytes: 1 };
    pub(crate) const PORT: DataType = DataType { id: 13, bytes: 2 };
    pub(crate) const INTERFACE_NAME: DataType = DataType { id: 41, bytes: libc::IFNAMSIZ as u32 };

    /// Each of several fields is padded to 32 bits.
    pub(crate) fn concat(fields: &[DataType]) -> DataType {
        const ID_BITS: u32 = 6;
        if let [only] = fields {
            return *only;
        }
        DataType {
            id: fields.iter().fold(0, |id, field| id << ID_BITS | field.id),
            bytes: fields.iter().map(|field| field.bytes.next_multiple_of(4)).sum(),
        }
    }
}

pub(crate) struct SetSpec {
    pub key: DataType,
    /// Makes it a map.
    pub data: Option<DataType>,
    pub interval: bool,
    /// Makes it a set that rules fill.
    pub timeout_seconds: Option<u32>,
}

impl SetSpec {
    pub(crate) fn plain(key: DataType) -> SetSpec {
        SetSpec { key, data: None, interval: false, timeout_seconds: None }
    }
}

pub(crate) struct Element {
    pub key: Vec<u8>,
    /// The last key of a range.
    pub last: Option<Vec<u8>>,
    pub data: Option<Attrs>,
}

impl Element {
    pub(crate) fn new(key: Vec<u8>) -> Element {
        Element { key, last: None, data: None }
    }

    /// A range ends with a second element, one after its last key. Without that it extends to the highest key.
    fn append_to(self, list: Attrs) -> Attrs {
        let keyed = |key: &[u8]| Attrs::new().nest(element::KEY, wire::value(key));
        let list = match self.data {
            Some(data) => list.nest(LIST_ELEMENT, keyed(&self.key).nest(element::DATA, data)),
            None => list.nest(LIST_ELEMENT, keyed(&self.key)),
        };
        let Some(end) = self.last.and_then(successor) else { return list };
        list.nest(LIST_ELEMENT, keyed(&end).number(element::FLAGS, libc::NFT_SET_ELEM_INTERVAL_END as u32))
    }
}

pub(crate) struct Transaction<'a> {
    family: Family,
    table: &'a str,
    last_set_id: u32,
    pub(super) messages: Vec<Message>,
}

impl<'a> Transaction<'a> {
    pub(crate) fn new(family: Family, table: &'a str) -> Self {
        Transaction { family, table, last_set_id: 0, messages: Vec::new() }
    }

    /// Creates the table first, so that deleting it always succeeds.
    pub(crate) fn delete_table(&mut self) {
        self.push(libc::NFT_MSG_NEWTABLE, CREATE, Attrs::new());
        self.push(libc::NFT_MSG_DELTABLE, 0, Attrs::new());
    }

    pub(crate) fn replace_table(&mut self) {
        self.delete_table();
        self.push(libc::NFT_MSG_NEWTABLE, CREATE | EXCLUSIVE, Attrs::new());
    }

    pub(crate) fn add_chain(&mut self, name: &str, hook: Option<ChainHook>) {
        let attrs = hook.map(base_chain).unwrap_or_default().text(chain::NAME, name);
        self.push(libc::NFT_MSG_NEWCHAIN, CREATE | EXCLUSIVE, attrs);
    }

    /// Creates the table and the base chain, unless they exist.
    pub(crate) fn ensure_chain(&mut self, name: &str, hook: ChainHook) {
        self.push(libc::NFT_MSG_NEWTABLE, CREATE, Attrs::new());
        self.push(libc::NFT_MSG_NEWCHAIN, CREATE, base_chain(hook).text(chain::NAME, name));
    }

    pub(crate) fn set_policy(&mut self, name: &str, drops: bool) {
        let verdict = if drops { libc::NF_DROP } else { libc::NF_ACCEPT };
        self.push(
            libc::NFT_MSG_NEWCHAIN,
            0,
            Attrs::new().text(chain::NAME, name).number(chain::POLICY, verdict as u32),
        );
    }

    /// Deletes the chain, or with `None` the table. The transaction fails with `EBUSY` unless that is empty.
    pub(crate) fn delete_empty(&mut self, chain: Option<&str>) {
        match chain {
            Some(name) => self.push(libc::NFT_MSG_DELCHAIN, IF_EMPTY, Attrs::new().text(chain::NAME, name)),
            None => self.push(libc::NFT_MSG_DELTABLE, IF_EMPTY, Attrs::new()),
        }
    }

    pub(crate) fn flush_chain(&mut self, name: &str) {
        self.push(libc::NFT_MSG_DELRULE, 0, Attrs::new().text(rule::CHAIN, name));
    }

    pub(crate) fn delete_chain(&mut self, name: &str) {
        self.push(libc::NFT_MSG_DELCHAIN, 0, Attrs::new().text(chain::NAME, name));
    }

    pub(crate) fn append_rule(&mut self, chain: &str, exprs: Exprs, comment: Option<&str>) {
        self.push(libc::NFT_MSG_NEWRULE, CREATE | APPEND, new_rule(chain, exprs, comment));
    }

    pub(crate) fn prepend_rule(&mut self, chain: &str, exprs: Exprs, comment: Option<&str>) {
        self.push(libc::NFT_MSG_NEWRULE, CREATE, new_rule(chain, exprs, comment));
    }

    pub(crate) fn delete_rule(&mut self, chain: &str, handle: u64) {
        let attrs = Attrs::new().text(rule::CHAIN, chain).bytes(rule::HANDLE, &handle.to_be_bytes());
        self.push(libc::NFT_MSG_DELRULE, 0, attrs);
    }

    pub(crate) fn add_set(&mut self, name: &str, spec: &SetSpec) {
        let mut flags = if spec.interval { libc::NFT_SET_INTERVAL } else { 0 };
        let mut attrs = Attrs::new();
        if let Some(seconds) = spec.timeout_seconds {
            flags |= libc::NFT_SET_EVAL | libc::NFT_SET_TIMEOUT;
            // With a size, the kernel would allocate all buckets at once. Without one, it stops at 65,535 elements too.
            attrs = attrs.bytes(set::TIMEOUT, &(u64::from(seconds) * 1000).to_be_bytes());
        }
        self.declare(attrs.text(set::NAME, name), flags, spec.key, spec.data);
    }

    /// Adds a map from 0, 1, ... to the values and returns its ID. The next rule must use it, and is deleted with it.
    pub(crate) fn add_anonymous_map(&mut self, data: DataType, values: Vec<Attrs>) -> u32 {
        let attrs = sized(values.len() as u32).text(set::NAME, ANONYMOUS_MAP);
        let id = self.declare(attrs, libc::NFT_SET_ANONYMOUS | libc::NFT_SET_CONSTANT, DataType::INTEGER, Some(data));

        let numbered = values.into_iter().zip(0u32..);
        let elements =
            numbered.map(|(value, key)| Element { data: Some(value), ..Element::new(key.to_ne_bytes().into()) });
        for list in lists(ANONYMOUS_MAP, elements.collect()) {
            self.push(libc::NFT_MSG_NEWSETELEM, CREATE, list.number(element::LIST_SET_ID, id));
        }
        id
    }

    pub(crate) fn delete_set(&mut self, name: &str) {
        self.push(libc::NFT_MSG_DELSET, 0, Attrs::new().text(set::NAME, name));
    }

    pub(crate) fn add_elements(&mut self, set: &str, elements: Vec<Element>) {
        for list in lists(set, elements) {
            self.push(libc::NFT_MSG_NEWSETELEM, CREATE, list);
        }
    }

    pub(crate) fn delete_elements(&mut self, set: &str, elements: Vec<Element>) {
        for list in lists(set, elements) {
            self.push(libc::NFT_MSG_DELSETELEM, 0, list);
        }
    }

    fn declare(&mut self, mut attrs: Attrs, mut flags: i32, key: DataType, data: Option<DataType>) -> u32 {
        attrs = attrs.number(set::KEY_TYPE, key.id).number(set::KEY_BYTES, key.bytes);
        if [DataType::INTEGER.id, DataType::INTERFACE_NAME.id].contains(&key.id) {
            // libnftnl's KEYBYTEORDER: marks the keys as host byte order, so that `nft list` prints them correctly.
            attrs = attrs.bytes(set::USERDATA, &[&[0, 4][..], &1u32.to_ne_bytes()].concat());
        }
        if let Some(data) = data {
            flags |= libc::NFT_SET_MAP;
            attrs = attrs.number(set::DATA_TYPE, data.id).number(set::DATA_BYTES, data.bytes);
        }

        self.last_set_id += 1;
        attrs = attrs.number(set::FLAGS, flags as u32).number(set::ID, self.last_set_id);
        self.push(libc::NFT_MSG_NEWSET, CREATE | EXCLUSIVE, attrs);
        self.last_set_id
    }

    fn push(&mut self, kind: i32, flags: u16, attrs: Attrs) {
        self.messages.push(message(kind, flags, self.family, attrs.text(TABLE, self.table)));
    }
}

/// The `bridge` family has the same numbers for its hooks.
fn base_chain(hook: ChainHook) -> Attrs {
    let kind = match hook.chain_type {
        ChainType::Filter => "filter",
        ChainType::Nat => "nat",
        ChainType::Route => "route",
    };
    let number = match hook.hook {
        Hook::Prerouting => libc::NF_INET_PRE_ROUTING,
        Hook::Input => libc::NF_INET_LOCAL_IN,
        Hook::Forward => libc::NF_INET_FORWARD,
        Hook::Output => libc::NF_INET_LOCAL_OUT,
        Hook::Postrouting => libc::NF_INET_POST_ROUTING,
    };
    let at = Attrs::new().number(chain::HOOK_NUMBER, number as u32).number(chain::HOOK_PRIORITY, hook.priority as u32);
    Attrs::new().text(chain::TYPE, kind).nest(chain::HOOK, at)
}

fn new_rule(chain: &str, exprs: Exprs, comment: Option<&str>) -> Attrs {
    let attrs = Attrs::new().text(rule::CHAIN, chain).nest(rule::EXPRESSIONS, exprs.finish());
    let Some(comment) = comment else { return attrs };
    let comment = &comment.as_bytes()[..comment.floor_char_boundary(COMMENT_BYTES_MAX)];
    attrs.bytes(rule::USERDATA, &[&[USERDATA_COMMENT, comment.len() as u8 + 1], comment, &[0]].concat())
}

fn sized(elements: u32) -> Attrs {
    Attrs::new().nest(set::DESCRIPTION, Attrs::new().number(set::DESCRIPTION_SIZE, elements))
}

/// Divides the elements of a set among messages.
fn lists(name: &str, elements: Vec<Element>) -> impl Iterator<Item = Attrs> {
    let mut elements = elements.into_iter().peekable();
    std::iter::from_fn(move || {
        elements.peek()?;
        let chunk = elements.by_ref().take(ELEMENTS_PER_MESSAGE_MAX);
        let list = chunk.fold(Attrs::new(), |list, element| element.append_to(list));
        Some(Attrs::new().text(set::NAME, name).nest(element::LIST, list))
    })
}

/// Adds one to a big-endian number; `None` if that overflows.
fn successor(mut key: Vec<u8>) -> Option<Vec<u8>> {
    let index = key.iter().rposition(|byte| *byte != u8::MAX)?;
    key[index] += 1;
    key[index + 1..].fill(0);
    Some(key)
}
