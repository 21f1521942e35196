//! Plans the `--mount` flags of `RUN`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::Input;
use super::mode::parse_octal;
use crate::Result;
use crate::error::invalid;
use crate::parse::boolean;

/// Options that BuildKit accepts for every type, and uses for some.
const COMMON_OPTIONS: [&str; 5] = ["id", "source", "from", "env", "readonly"];

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MountSpec {
    pub kind: MountKind,
    /// Absolute. `None` for a secret that is only an environment variable.
    pub target: Option<PathBuf>,
    pub read_only: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum MountKind {
    Bind {
        from: Option<String>,
        source: String,
    },
    /// With `from`, the cache starts as a copy of `source` there.
    Cache {
        id: String,
        from: Option<String>,
        source: String,
        is_exclusive: bool,
        permissions: Permissions,
    },
    Secret {
        id: String,
        variable: Option<String>,
        is_required: bool,
        permissions: Permissions,
    },
    Ssh {
        id: String,
        is_required: bool,
        permissions: Permissions,
    },
    Tmpfs {
        size: Option<u64>,
    },
    Script(String),
}

/// The owner and the mode of something that is mounted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Permissions {
    /// The owning user.
    pub uid: u32,
    /// The owning group.
    pub gid: u32,
    /// The permission bits.
    pub mode: u32,
}

impl MountSpec {
    /// Returns `from` and `source`, if the mount reads the context, a stage or an image.
    pub fn input(&self) -> Option<(Option<&str>, &str)> {
        match &self.kind {
            MountKind::Bind { from, source } | MountKind::Cache { from: from @ Some(_), source, .. } => {
                Some((from.as_deref(), source))
            }
            _ => None,
        }
    }
}

/// The options of a mount that have not been used yet.
struct Options(BTreeMap<String, String>);

impl Options {
    /// Parses comma-separated options, of which the last of each name counts.
    fn parse(text: &str) -> Result<Self> {
        let mut options = BTreeMap::new();
        for option in text.split(',').filter(|option| !option.is_empty()) {
            let (name, value) = option.split_once('=').unwrap_or((option, "true"));
            let (name, value) = match name.to_ascii_lowercase().as_str() {
                "dst" | "destination" => ("target".to_owned(), value.to_owned()),
                "src" => ("source".to_owned(), value.to_owned()),
                "ro" => ("readonly".to_owned(), value.to_owned()),
                "rw" | "readwrite" => ("readonly".to_owned(), (!boolean(value)?).to_string()),
                name => (name.to_owned(), value.to_owned()),
            };
            options.insert(name, value);
        }
        Ok(Self(options))
    }

    /// Takes an option. An empty value, as of an unset variable, counts as none.
    fn text(&mut self, name: &str) -> Option<String> {
        self.0.remove(name).filter(|value| !value.is_empty())
    }

    fn flag(&mut self, name: &str, default: bool) -> Result<bool> {
        self.text(name).as_deref().map_or(Ok(default), boolean)
    }

    fn permissions(&mut self, default_mode: u32) -> Result<Permissions> {
        let mode = self.text("mode").as_deref().map_or(Ok(default_mode), parse_octal)?;
        let mut id =
            |name| self.text(name).map_or(Ok(0), |id| id.parse().map_err(|_| invalid!("invalid value {id:?}")));
        Ok(Permissions { uid: id("uid")?, gid: id("gid")?, mode })
    }
}

/// Plans the mount with this index among those of its instruction.
pub(super) fn plan(text: &str, index: usize, input: &Input<'_>) -> Result<MountSpec> {
    let mut options = Options::parse(text)?;
    let mut target = options.text("target").map(|target| Path::new("/").join(input.in_working_dir(&target)));
    let type_name = options.text("type").unwrap_or_else(|| "bind".to_owned()).to_ascii_lowercase();
    if !["secret", "ssh"].contains(&type_name.as_str()) {
        target.get_or_insert_with(|| Path::new("/").join(input.in_working_dir("")));
    }

    let (kind, read_only) = match type_name.as_str() {
        "bind" => {
            let from = options.text("from");
            let source = options.text("source").unwrap_or_default();
            (MountKind::Bind { from, source }, options.flag("readonly", true)?)
        }
        "cache" => (cache(&mut options, target.as_deref())?, options.flag("readonly", false)?),
        "secret" => (secret(&mut options, &mut target)?, true),
        "ssh" => {
            target.get_or_insert_with(|| format!("/run/buildkit/ssh_agent.{index}").into());
            let id = options.text("id").unwrap_or("default".into());
            let is_required = options.flag("required", false)?;
            (MountKind::Ssh { id, is_required, permissions: options.permissions(0o600)? }, false)
        }
        "tmpfs" => {
            let parse = |text: &str| {
                coracle_format::parse_size(text).map_err(|_| invalid!("{text:?} is not a size such as 64m"))
            };
            let size = options.text("size").as_deref().map(parse).transpose()?;
            (MountKind::Tmpfs { size }, options.flag("readonly", false)?)
        }
        other => return Err(invalid!("unknown type {other}: use bind, cache, secret, ssh or tmpfs")),
    };
    if let Some(name) = options.0.keys().find(|name| !COMMON_OPTIONS.contains(&name.as_str())) {
        return Err(invalid!("the option {name} is not supported for this type"));
    }
    if target.as_ref().is_some_and(|target| target.parent().is_none()) {
        return Err(invalid!("it needs a target other than /"));
    }
    Ok(MountSpec { kind, target, read_only })
}

fn cache(options: &mut Options, target: Option<&Path>) -> Result<MountKind> {
    let is_exclusive = match options.text("sharing").map(|it| it.to_ascii_lowercase()).as_deref() {
        None | Some("shared") => false,
        Some("locked" | "private") => true,
        Some(_) => return Err(invalid!("sharing must be shared, private or locked")),
    };
    Ok(MountKind::Cache {
        id: options.text("id").or_else(|| Some(target?.display().to_string())).unwrap_or_default(),
        from: options.text("from").filter(|from| from != "scratch"),
        source: options.text("source").unwrap_or_default(),
        is_exclusive,
        permissions: options.permissions(0o755)?,
    })
}

fn secret(options: &mut Options, target: &mut Option<PathBuf>) -> Result<MountKind> {
    let file_name = || Some(target.as_ref()?.file_name()?.to_str()?.to_owned());
    let id = options.text("source").or(options.text("id")).or_else(file_name);
    let id = id.ok_or_else(|| invalid!("it needs an id"))?;
    let variable = options.text("env");
    if target.is_none() && variable.is_none() {
        *target = Some(Path::new("/run/secrets").join(id.rsplit('/').next().unwrap_or_default()));
    }
    let is_required = options.flag("required", false)?;
    Ok(MountKind::Secret { id, variable, is_required, permissions: options.permissions(0o400)? })
}
