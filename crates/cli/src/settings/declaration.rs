//! What the definition of a flag declares beyond its syntax: its lifetime, its scope and what it protects.
//!
//! ```text
//! /// Whether requests without credentials are accepted as system:anonymous [default: true].
//! #[arg(long, value_name = "BOOL", scope = Scope::Cluster)]
//! #[arg(weakened_by(Change::Becomes(Value::Bool(true)), "requests without credentials are accepted"))]
//! anonymous_auth: Option<bool>,
//! ```
//!
//! A flag that declares nothing lasts for one start, and each node has its own value.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;

use clap::{Arg, Command};

use super::protections::{Change, Protection};
use super::{Scope, Store};
use crate::config::keys::key_of;

static ORDINARY: Declaration =
    Declaration { lifetime: Lifetime::Start, scope: Scope::Node, protection: None, in_backup: None };

thread_local! {
    /// Stable clap has no place for our data in an `Arg`, so it is gathered here during [`Declarations::collect`].
    static COLLECTED: RefCell<Option<Declarations>> = const { RefCell::new(None) };
}

/// How long a value lasts.
#[derive(Debug, Clone, Copy)]
pub enum Lifetime {
    /// For one run of a command. Nothing repeats it, and the configuration file has no key for it.
    Run,
    /// For the run of `init` or `join` that sets a machine up. Like [`Self::Run`], but the file may hold it.
    Setup,
    /// For one start. A start that omits it has the default.
    Start,
    /// Like [`Self::Start`], and the image commands follow it until the next start.
    UntilNextStart,
    /// Like [`Self::Start`], but the first start of the node has chosen the default, and stored it here.
    StartWithOwnDefault(Store),
    /// Until a later start gives another value.
    Kept(Store),
    /// For as long as the cluster exists.
    Fixed(Store),
}

/// Something that stores a command line in order to run it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Repeater {
    /// The systemd unit, which every user can read. Its first start creates the cluster.
    Service,
    /// A named cluster's `start.json`, or an upgrade. The cluster exists by then.
    Restart,
}

impl Lifetime {
    /// Returns where a start that omits the setting finds its value.
    pub fn store(self) -> Option<Store> {
        match self {
            Self::StartWithOwnDefault(store) | Self::Kept(store) | Self::Fixed(store) => Some(store),
            Self::Run | Self::Setup | Self::Start | Self::UntilNextStart => None,
        }
    }

    /// Returns whether a stored command line includes the flag.
    pub fn is_repeated_by(self, repeater: Repeater) -> bool {
        match self {
            Self::Run | Self::Setup => false,
            // Another command may have changed the objects since, as `upgrade` raises the version.
            Self::Fixed(Store::Objects) => repeater == Repeater::Service,
            Self::Start | Self::UntilNextStart | Self::StartWithOwnDefault(_) | Self::Kept(_) | Self::Fixed(_) => true,
        }
    }
}

impl fmt::Display for Lifetime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Run => write!(f, "for one run, as a flag only"),
            Self::Setup => write!(f, "for one run"),
            Self::Start => write!(f, "for one start"),
            Self::UntilNextStart => write!(f, "for one start, and for image commands until the next start"),
            Self::StartWithOwnDefault(store) => {
                write!(f, "for one start, but the node's first start fixes the default, in {}", store.place())
            }
            Self::Kept(store) => write!(f, "kept for later starts, in {}", store.place()),
            Self::Fixed(store) => write!(f, "fixed when the cluster is created, in {}", store.place()),
        }
    }
}

/// What `--from` does with a setting of the backup's cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InBackup {
    /// It applies to the restored cluster.
    Restored,
    /// It belongs to the old machine, or a copy of the cluster must not share it. The user is told.
    Listed,
    /// Like [`Self::Listed`], and no backup holds its file, which is a key to the backup or to the original's data.
    Withheld,
}

/// All that one flag declares.
#[derive(Debug, Clone)]
pub struct Declaration {
    /// How long its value lasts.
    pub lifetime: Lifetime,
    /// What it applies to.
    pub scope: Scope,
    /// The change of which a start warns.
    pub protection: Option<Protection>,
    in_backup: Option<InBackup>,
}

impl Declaration {
    /// Returns whether it is a protection that a start loses by not naming it.
    pub fn is_dropped_by_omission(&self) -> bool {
        self.protection.is_some() && self.lifetime.store().is_none()
    }

    /// Returns what `--from` does with the setting, or `None` if it is for one run or comes back with the cluster's data.
    /// Unless a flag declares otherwise, the protections and the settings of the whole cluster are restored.
    pub fn in_backup(&self) -> Option<InBackup> {
        let default = match self.lifetime {
            Lifetime::Run | Lifetime::Setup | Lifetime::Fixed(_) => return None,
            Lifetime::Kept(Store::Cluster(..) | Store::Implied(_)) => return None,
            // These say where the original keeps its backups and its objects, and hold the keys to both.
            Lifetime::Kept(_) => InBackup::Withheld,
            _ if self.protection.is_some() || self.scope == Scope::Cluster => InBackup::Restored,
            _ => InBackup::Listed,
        };
        Some(self.in_backup.unwrap_or(default))
    }
}

/// The declarations of a command's flags.
#[derive(Default)]
pub struct Declarations(BTreeMap<String, Declaration>);

impl Declarations {
    /// Builds a command, and returns it with what its flags have declared.
    pub fn collect(define: impl FnOnce() -> Command) -> (Command, Self) {
        let outer = COLLECTED.replace(Some(Self::default()));
        let command = define();
        (command, COLLECTED.replace(outer).unwrap_or_default())
    }

    /// Returns the declaration of a flag by its long name.
    pub fn get(&self, key: &str) -> &Declaration {
        self.0.get(key).unwrap_or(&ORDINARY)
    }
}

/// The further keys of `#[arg(..)]`. They must come after `long`.
pub trait Declare {
    /// Declares how long the value lasts.
    fn lifetime(self, lifetime: Lifetime) -> Self;
    /// Declares what the value applies to.
    fn scope(self, scope: Scope) -> Self;
    /// Declares that a start warns of this change from the last start, and names the consequence.
    fn weakened_by(self, change: Change, consequence: &'static str) -> Self;
    /// Declares an exception to the rule of [`Declaration::in_backup`].
    fn in_backup(self, choice: InBackup) -> Self;
}

impl Declare for Arg {
    fn in_backup(self, choice: InBackup) -> Self {
        declare(self, |it| it.in_backup = Some(choice))
    }

    fn lifetime(self, lifetime: Lifetime) -> Self {
        declare(self, |it| it.lifetime = lifetime)
    }

    fn scope(self, scope: Scope) -> Self {
        declare(self, |it| it.scope = scope)
    }

    fn weakened_by(self, change: Change, consequence: &'static str) -> Self {
        declare(self, |it| it.protection = Some(Protection { change, consequence }))
    }
}

fn declare(argument: Arg, change: impl FnOnce(&mut Declaration)) -> Arg {
    COLLECTED.with_borrow_mut(|collected| {
        if let Some(Declarations(all)) = collected {
            change(all.entry(key_of(&argument).to_owned()).or_insert_with(|| ORDINARY.clone()));
        }
    });
    argument
}
