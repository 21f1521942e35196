//! Divides a common pool among tenants, such as namespaces. Nothing is set aside for a tenant that asks for nothing.
//!
//! [`Shares`] counts what each tenant holds, and decides. What can be taken back, such as a connection, is given out
//! until none is left, and then the tenants over their share yield. What cannot, such as stored bytes, is given out only
//! while [some remains for others](leaves_room). A [`Pool`] applies both rules to holders that come and go.

mod activity;
mod pool;
mod shares;

pub use activity::{Activity, Busy};
pub use pool::{Holder, Lease, Pool};
pub use shares::{Shares, leaves_room};
