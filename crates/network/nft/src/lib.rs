//! nftables tables as values: chains, rules and sets, the difference between two states, and their text form.
//!
//! A [`Table`] is a family, a name and [`Parts`]: the chains, sets and elements of the whole table or of one Service.
//! [`Parts::changes_to`] returns the [`Change`]s from one state to another, in an order that the kernel accepts in one
//! atomic transaction. The `Display` output of a [`Table`] is valid input for `nft -f`.
//!
//! The rule language covers only what Coracle uses, so that every rule can be compared, printed and undone.
//!
//! This crate does no IO and knows nothing of Kubernetes. Planners build these values and `host-net` applies them.

mod diff;
mod marks;
mod model;
mod text;

pub use diff::{Change, TableNames};
pub use marks::{MARK_EXTERNAL, MARK_INGRESS, MARK_IPVS, MARK_MASQUERADE, MARK_SERVED};
pub use model::{
    Chain, ChainHook, ChainType, Data, Elements, Expr, Family, Field, Hook, Key, Parts, Proto, Rule, Set, SetData,
    Table, Type, Value, Verdict,
};
