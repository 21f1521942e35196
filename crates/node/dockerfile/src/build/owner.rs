//! Looks up `--chown` and `USER` in the files of an image.

use std::io::Read;
use std::path::Path;

use coracle_host::Context;
use coracle_image::Tree;

use crate::Result;
use crate::error::invalid;

const DATABASE_BYTES_MAX: u64 = 16 << 20;

/// Returns the UID and GID of `USER[:GROUP]`. The default group of a name is its primary group; that of a number is
/// the same number.
pub(super) fn resolve(tree: &Tree, owner: &str) -> Result<(u32, u32)> {
    let (user, group) = owner.split_once(':').unwrap_or((owner, ""));
    let (uid, default_gid) = lookup(tree, "etc/passwd", "user", user)?;
    Ok((uid, if group.is_empty() { default_gid } else { lookup(tree, "etc/group", "group", group)?.0 }))
}

/// Returns the third and fourth field of the line for `name`.
fn lookup(tree: &Tree, database: &str, kind: &str, name: &str) -> Result<(u32, u32)> {
    if let Some(id) = name.parse().ok().or(["", "root"].contains(&name).then_some(0)) {
        return Ok((id, id));
    }
    let mut content = Vec::new();
    if let Some(node) = tree.get(&tree.resolve(Path::new(database))?)? {
        node.open()?.take(DATABASE_BYTES_MAX).read_to_end(&mut content).context(|| format!("read /{database}"))?;
    }
    let ids = |line: &str| {
        let mut fields = line.strip_prefix(name)?.strip_prefix(':')?.split(':').skip(1);
        let id = fields.next()?.parse().ok()?;
        Some((id, fields.next().and_then(|gid| gid.parse().ok()).unwrap_or(id)))
    };
    let found = String::from_utf8_lossy(&content).lines().find_map(ids);
    found.ok_or_else(|| invalid!("the {kind} {name} is not in the image's /{database}: add it first, or use a number"))
}
