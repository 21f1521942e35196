//! Turns the upper directory of an overlay into a layer, or into a list of changes.

use std::path::{Path, PathBuf};

use coracle_host::Context;

use crate::{Error, LayerWriter, Result, Tree, TreeNode};

/// Each level of directories takes a stack frame and open files.
const DEPTH_MAX: usize = 200;

/// How a file differs from the image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// The image does not have it.
    Added,
    /// The image has another version of it.
    Changed,
    /// Only the image has it.
    Deleted,
}

/// Formats as `docker diff` does: `A`, `C` or `D`.
impl std::fmt::Display for ChangeKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Added => "A",
            Self::Changed => "C",
            Self::Deleted => "D",
        })
    }
}

/// A file that differs from the image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// What happened to the file.
    pub kind: ChangeKind,
    /// Absolute.
    pub path: PathBuf,
}

/// Lists how `upper` changes the layers `lower`, sorted by path.
///
/// The absolute paths `exclude` are left out, and so are directories that are in `upper` only as their parents.
pub fn changes(upper: &Path, lower: &[PathBuf], exclude: &[PathBuf]) -> Result<Vec<Change>> {
    let mut changes = Vec::new();
    walk(upper, lower, exclude, &mut |visit| {
        let kind = match (&visit.upper, &visit.lower) {
            (None, _) => ChangeKind::Deleted,
            (Some(_), None) => ChangeKind::Added,
            (Some(_), Some(_)) => ChangeKind::Changed,
        };
        changes.push(Change { kind, path: Path::new("/").join(&visit.path) });
        Ok(())
    })?;
    Ok(changes)
}

/// Writes the changes that [`changes`] lists as a layer.
pub(crate) fn write_diff(writer: &mut LayerWriter, upper: &Path, lower: &[PathBuf], exclude: &[PathBuf]) -> Result<()> {
    walk(upper, lower, exclude, &mut |visit| {
        let Some(node) = &visit.upper else {
            return if visit.in_opaque { Ok(()) } else { writer.append_whiteout(&visit.path) };
        };
        if node.node().is_redirected() {
            return Err(Error::Corrupt("overlays with redirect_dir or metacopy are not supported".into()));
        }
        writer.append_node(node.entry(&visit.path)?, node)?;
        if !visit.in_opaque && visit.hides_lower_dir() {
            writer.append_opaque(&visit.path)?;
        }
        Ok(())
    })
}

/// One changed path.
struct Visit {
    path: PathBuf,
    upper: Option<TreeNode>,
    lower: Option<TreeNode>,
    /// Whether a directory above hides the lower layers.
    in_opaque: bool,
}

impl Visit {
    fn hides_lower_dir(&self) -> bool {
        let is_opaque = |node: &TreeNode| node.is_dir() && node.node().is_opaque();
        self.lower.as_ref().is_some_and(TreeNode::is_dir) && self.upper.as_ref().is_some_and(is_opaque)
    }
}

type Visitor<'a> = &'a mut dyn FnMut(&Visit) -> Result<()>;

fn walk(upper: &Path, lower: &[PathBuf], exclude: &[PathBuf], visitor: Visitor<'_>) -> Result<()> {
    let lower = Tree(lower.to_vec());
    let mut excluded = Vec::new();
    for path in exclude {
        // A mount point is created where the symlinks of the image lead.
        excluded.extend(lower.resolve(path));
        excluded.push(path.strip_prefix("/").unwrap_or(path).to_owned());
    }
    let path = PathBuf::new();
    let upper = Tree(vec![upper.to_owned()]);
    let root = Visit { upper: upper.get(&path)?, lower: lower.get(&path)?, path, in_opaque: false };
    Walker { excluded, visitor }.visit_children(&root)
}

struct Walker<'a> {
    excluded: Vec<PathBuf>,
    visitor: Visitor<'a>,
}

impl Walker<'_> {
    fn visit_children(&mut self, dir: &Visit) -> Result<()> {
        if dir.path.iter().count() > DEPTH_MAX {
            return Err(Error::TooLarge(format!("directories are nested more than {DEPTH_MAX} levels deep")));
        }
        for name in child_names(dir)? {
            let Some(child) = self.child(dir, &name)? else { continue };
            (self.visitor)(&child).map_err(|error| error.during(&format!("/{}", child.path.display())))?;
            self.visit_children(&child)?;
        }
        Ok(())
    }

    /// Returns `None` if the name is no change.
    fn child(&self, dir: &Visit, name: &std::ffi::OsStr) -> Result<Option<Visit>> {
        let find = |node: &Option<TreeNode>| node.as_ref().map_or(Ok(None), |node| node.child(name));
        let child = Visit {
            path: dir.path.join(name),
            upper: find(&dir.upper)?.filter(|node| node.kind().is_some()),
            lower: find(&dir.lower)?,
            in_opaque: dir.in_opaque || dir.hides_lower_dir(),
        };
        let exists = child.upper.is_some() || child.lower.is_some();
        Ok((exists && !self.excluded.contains(&child.path) && !self.is_only_a_parent(&child)?).then_some(child))
    }

    /// Whether a directory holds nothing but excluded paths, and has the owner and mode that it has in the image.
    fn is_only_a_parent(&self, dir: &Visit) -> Result<bool> {
        let Some(upper) = dir.upper.as_ref().filter(|node| node.is_dir()) else { return Ok(false) };
        if !self.excluded.iter().any(|path| path.starts_with(&dir.path)) || dir.hides_lower_dir() {
            return Ok(false);
        }
        let permissions = |node: &TreeNode| {
            let stat = node.node().stat()?.ok_or(rustix::io::Errno::NOENT).context(|| "stat".into())?;
            Result::Ok((stat.st_uid, stat.st_gid, stat.st_mode))
        };
        if let Some(lower) = &dir.lower
            && (dir.in_opaque || permissions(lower)? != permissions(upper)?)
        {
            return Ok(false);
        }
        let names = child_names(dir)?;
        for name in &names {
            if self.child(dir, name)?.is_some() {
                return Ok(false);
            }
        }
        Ok(!names.is_empty())
    }
}

/// Returns the names in the upper directory, and those that it hides.
fn child_names(dir: &Visit) -> Result<std::collections::BTreeSet<std::ffi::OsString>> {
    let Some(upper) = dir.upper.as_ref().filter(|node| node.is_dir()) else { return Ok(Default::default()) };
    let mut names = upper.names()?;
    if let Some(lower) = dir.lower.as_ref().filter(|_| dir.in_opaque || dir.hides_lower_dir()) {
        names.extend(lower.names()?);
    }
    Ok(names)
}
