//! Lists the objects of nftables, and commits transactions. Source: `linux/netfilter/nf_tables.h`.

mod transaction;

use nix::libc;

pub(crate) use self::transaction::{DataType, Element, SetSpec, Transaction};
use super::wire::{self, Attrs};
use super::{Connection, Message, Result, Socket, flags};

/// The name template of anonymous maps; the kernel fills in the number.
pub(super) const ANONYMOUS_MAP: &str = "__map%d";
pub(super) const LIST_ELEMENT: u16 = 1;
/// The name of the table is the first attribute of every object in it.
pub(crate) const TABLE: u16 = 1;
const TABLE_FLAGS: u16 = 2;
/// The size of `nfgenmsg`, which precedes the attributes.
pub(crate) const HEADER_BYTES: usize = 4;
/// The type of the comment in libnftnl's user data of a rule.
const USERDATA_COMMENT: u8 = 0;

mod chain {
    pub const NAME: u16 = 3;
    pub const HOOK: u16 = 4;
    pub const POLICY: u16 = 5;
    pub const TYPE: u16 = 7;
    pub const HOOK_NUMBER: u16 = 1;
    pub const HOOK_PRIORITY: u16 = 2;
}

mod rule {
    pub const CHAIN: u16 = 2;
    pub const HANDLE: u16 = 3;
    pub const EXPRESSIONS: u16 = 4;
    pub const USERDATA: u16 = 7;
}

mod set {
    pub const NAME: u16 = 2;
    pub const FLAGS: u16 = 3;
    pub const KEY_TYPE: u16 = 4;
    pub const KEY_BYTES: u16 = 5;
    pub const DATA_TYPE: u16 = 6;
    pub const DATA_BYTES: u16 = 7;
    pub const DESCRIPTION: u16 = 9;
    pub const ID: u16 = 10;
    pub const TIMEOUT: u16 = 11;
    pub const USERDATA: u16 = 13;
    pub const DESCRIPTION_SIZE: u16 = 1;
}

mod element {
    pub const LIST: u16 = 3;
    pub const LIST_SET_ID: u16 = 4;
    pub const KEY: u16 = 1;
    pub const DATA: u16 = 2;
    pub const FLAGS: u16 = 3;
}

/// The family of a table.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Family {
    Inet = 1,
    Ip = 2,
    Bridge = 7,
    Ip6 = 10,
}

impl From<coracle_nft::Family> for Family {
    fn from(family: coracle_nft::Family) -> Family {
        match family {
            coracle_nft::Family::Ip => Family::Ip,
            coracle_nft::Family::Ip6 => Family::Ip6,
        }
    }
}

pub(crate) struct TableInfo {
    pub name: String,
    pub is_dormant: bool,
    /// Whether only the process that created the table can change it.
    pub is_owned: bool,
}

pub(crate) struct ChainInfo {
    pub name: String,
    /// The `NF_INET_*` of a base chain of the type `filter`.
    pub filter_hook: Option<u32>,
    /// The same for the type `nat`.
    pub nat_hook: Option<u32>,
    pub policy_drop: bool,
}

pub(crate) struct RuleInfo {
    pub chain: String,
    pub handle: u64,
    pub expressions: Vec<u8>,
    pub comment: Option<String>,
}

pub(crate) struct ElementInfo {
    pub key: Vec<u8>,
    pub ends_interval: bool,
    /// The attributes of its value, in a map.
    pub data: Vec<u8>,
}

pub(crate) struct Nftables(Connection);

impl Nftables {
    pub(crate) fn new(socket: Socket) -> Nftables {
        Nftables(Connection::new(socket))
    }

    pub(crate) async fn tables(&self, family: Family) -> Result<Vec<TableInfo>> {
        const DORMANT: u32 = 1;
        const OWNER: u32 = 2;
        let listed = self.list(libc::NFT_MSG_GETTABLE, family, Attrs::new()).await?;
        let tables = listed.iter().map(|attrs| {
            let flags = wire::number(attrs, TABLE_FLAGS).unwrap_or(0);
            TableInfo { name: wire::text(attrs, TABLE), is_dormant: flags & DORMANT != 0, is_owned: flags & OWNER != 0 }
        });
        Ok(tables.collect())
    }

    pub(crate) async fn chains(&self, family: Family, table: &str) -> Result<Vec<ChainInfo>> {
        let listed = self.list_in(libc::NFT_MSG_GETCHAIN, family, table).await?;
        Ok(listed.iter().map(|attrs| ChainInfo::parse(attrs)).collect())
    }

    /// Returns one chain with its rules. Unlike a listing, this is quick however many chains the host has.
    pub(crate) async fn chain(
        &self,
        family: Family,
        table: &str,
        name: &str,
    ) -> Result<Option<(ChainInfo, Vec<RuleInfo>)>> {
        let selector = |attribute| Attrs::new().text(TABLE, table).text(attribute, name);
        let found = match self.0.request(message(libc::NFT_MSG_GETCHAIN, 0, family, selector(chain::NAME))).await {
            Err(failure) if failure.is_not_found() => return Ok(None),
            found => found?,
        };
        let Some(attrs) = found.first().and_then(|payload| payload.get(HEADER_BYTES..)) else { return Ok(None) };

        let rules = self.list(libc::NFT_MSG_GETRULE, family, selector(rule::CHAIN)).await?;
        Ok(Some((ChainInfo::parse(attrs), rules.iter().filter_map(|attrs| RuleInfo::parse(attrs)).collect())))
    }

    pub(crate) async fn rules(&self, family: Family, table: &str) -> Result<Vec<RuleInfo>> {
        let listed = self.list_in(libc::NFT_MSG_GETRULE, family, table).await?;
        Ok(listed.iter().filter_map(|attrs| RuleInfo::parse(attrs)).collect())
    }

    pub(crate) async fn set_names(&self, family: Family, table: &str) -> Result<Vec<String>> {
        let listed = self.list_in(libc::NFT_MSG_GETSET, family, table).await?;
        Ok(listed.iter().map(|attrs| wire::text(attrs, set::NAME)).collect())
    }

    pub(crate) async fn set_keys(&self, family: Family, table: &str, name: &str) -> Result<Vec<Vec<u8>>> {
        Ok(self.set_elements(family, table, name).await?.into_iter().map(|element| element.key).collect())
    }

    pub(crate) async fn set_elements(&self, family: Family, table: &str, name: &str) -> Result<Vec<ElementInfo>> {
        const INTERVAL_END: u32 = 1;
        let selector = Attrs::new().text(TABLE, table).text(set::NAME, name);
        let listed = self.list(libc::NFT_MSG_GETSETELEM, family, selector).await?;
        let elements =
            listed.iter().filter_map(|attrs| wire::attribute(attrs, element::LIST)).flat_map(wire::attributes);
        let elements = elements.map(|(_, attrs)| ElementInfo {
            key: wire::value_in(attrs, element::KEY).to_vec(),
            ends_interval: wire::number(attrs, element::FLAGS) == Some(INTERVAL_END),
            data: wire::attribute(attrs, element::DATA).unwrap_or_default().to_vec(),
        });
        Ok(elements.collect())
    }

    /// Applies all of the transaction or nothing.
    pub(crate) async fn commit(&self, transaction: Transaction<'_>) -> Result<()> {
        let mut batch = transaction.messages;
        // Errors are always reported. An acknowledgement for each message would overflow the socket.
        let Some(last) = batch.last_mut() else { return Ok(()) };
        last.flags |= flags::ACK;

        let marker = |kind| Message { kind, flags: 0, payload: vec![0, 0, 0, libc::NFNL_SUBSYS_NFTABLES as u8] };
        batch.insert(0, marker(libc::NFNL_MSG_BATCH_BEGIN as u16));
        batch.push(marker(libc::NFNL_MSG_BATCH_END as u16));
        self.0.batch(&batch).await.map_err(|mut failure| {
            failure.detail = failure.detail.or_else(|| subject(batch.get(failure.index)?));
            failure
        })
    }

    /// The kernel ignores the table in a dump of chains.
    async fn list_in(&self, kind: i32, family: Family, table: &str) -> Result<Vec<Vec<u8>>> {
        let mut listed = self.list(kind, family, Attrs::new().text(TABLE, table)).await?;
        listed.retain(|attrs| wire::text(attrs, TABLE) == table);
        Ok(listed)
    }

    /// Returns the attributes of each object.
    async fn list(&self, kind: i32, family: Family, selector: Attrs) -> Result<Vec<Vec<u8>>> {
        let listed = self.0.request(message(kind, flags::DUMP, family, selector)).await?;
        Ok(listed.into_iter().filter_map(|payload| Some(payload.get(HEADER_BYTES..)?.to_vec())).collect())
    }
}

impl ChainInfo {
    fn parse(attrs: &[u8]) -> Self {
        let hook = |kind: &str| {
            let hook = if wire::text(attrs, chain::TYPE) == kind { wire::attribute(attrs, chain::HOOK) } else { None };
            wire::number(hook?, chain::HOOK_NUMBER)
        };
        Self {
            name: wire::text(attrs, chain::NAME),
            filter_hook: hook("filter"),
            nat_hook: hook("nat"),
            policy_drop: wire::number(attrs, chain::POLICY) == Some(libc::NF_DROP as u32),
        }
    }
}

impl RuleInfo {
    fn parse(attrs: &[u8]) -> Option<Self> {
        Some(Self {
            chain: wire::text(attrs, rule::CHAIN),
            handle: u64::from_be_bytes(*wire::attribute(attrs, rule::HANDLE)?.first_chunk()?),
            expressions: wire::attribute(attrs, rule::EXPRESSIONS).unwrap_or_default().to_vec(),
            comment: wire::attribute(attrs, rule::USERDATA).and_then(comment),
        })
    }
}

fn message(kind: i32, flags: u16, family: Family, attrs: Attrs) -> Message {
    let payload = [&[family as u8, 0, 0, 0][..], &attrs.finish()].concat();
    Message { kind: (libc::NFNL_SUBSYS_NFTABLES << 8 | kind) as u16, flags, payload }
}

/// Names the object that a message of a transaction changes.
fn subject(message: &Message) -> Option<String> {
    let (what, name) = match i32::from(message.kind & 0xff) {
        libc::NFT_MSG_NEWCHAIN | libc::NFT_MSG_DELCHAIN => ("chain", chain::NAME),
        libc::NFT_MSG_NEWRULE | libc::NFT_MSG_DELRULE => ("a rule of chain", rule::CHAIN),
        libc::NFT_MSG_NEWSET | libc::NFT_MSG_DELSET => ("set", set::NAME),
        libc::NFT_MSG_NEWSETELEM | libc::NFT_MSG_DELSETELEM => ("an element of set", set::NAME),
        _ => return None,
    };
    Some(format!("{what} {}", wire::text(message.payload.get(HEADER_BYTES..)?, name)))
}

/// Each entry of user data is a type, a length and a value.
fn comment(mut userdata: &[u8]) -> Option<String> {
    loop {
        let [kind, length, rest @ ..] = userdata else { return None };
        let (value, rest) = rest.split_at_checked(usize::from(*length))?;
        if *kind == USERDATA_COMMENT {
            return Some(wire::until_nul(value));
        }
        userdata = rest;
    }
}
