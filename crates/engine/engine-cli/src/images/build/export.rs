//! `build --output`: where the result goes.

use std::io::{IsTerminal as _, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use coracle_builder::Format;
use coracle_image::{Reference, Tree};

use crate::export::is_tar_archive;
use crate::images::archive::{is_image_archive, write_file};

/// The value of one `--output`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Export {
    /// An image in the store, and with `file` in an archive of `save` too.
    Image { names: Vec<Reference>, pushes: bool, file: Option<PathBuf>, format: Format },
    /// The files, in a directory.
    Dir(PathBuf),
    /// The files, in a tar archive.
    Tar(PathBuf),
    /// Nothing but the cache.
    CacheOnly,
}

impl Export {
    /// Parses `DIR`, `-` or `type=TYPE[,OPTION=VALUE]...`. Source: buildx `util/buildflags`.
    pub fn parse(text: &str) -> Result<Self> {
        if !text.contains('=') {
            return Ok(if text == "-" { Self::Tar(text.into()) } else { Self::Dir(text.into()) });
        }
        let mut kind = "";
        let mut file = None;
        let mut names = Vec::new();
        let mut pushes = None;
        let mut format = Format::default();
        for option in split_options(text) {
            match option.split_once('=').with_context(|| format!("{option:?} has no value"))? {
                ("type", value) => kind = value,
                ("dest", value) => file = Some(PathBuf::from(value)),
                ("name", value) => names = value.split(',').map(Reference::parse_tag).collect::<Result<_, _>>()?,
                ("push", value) => pushes = Some(value.parse::<bool>().context("push must be true or false")?),
                // That is how layers and manifests are written anyway.
                ("compression", "gzip") | ("tar" | "store" | "unpack", "true") => {}
                (key, value) => ensure!(format.set(key, value)?, "the option {option} is not supported"),
            }
        }
        let is_plain = names.is_empty() && pushes.is_none() && format == Format::default();
        let stdout = || PathBuf::from("-");
        Ok(match (kind, file) {
            ("local", Some(dir)) if is_plain && dir != stdout() => Self::Dir(dir),
            ("local", _) => bail!("type=local takes dest=DIRECTORY and nothing else"),
            ("tar", file) if is_plain => Self::Tar(file.unwrap_or_else(stdout)),
            ("cacheonly", None) if is_plain => Self::CacheOnly,
            ("oci", file) if pushes.is_none() => {
                Self::Image { names, pushes: false, file: file.or(Some(stdout())), format }
            }
            ("docker", file) => Self::Image { names, pushes: pushes.unwrap_or(false), file, format },
            ("image" | "registry", None) => {
                Self::Image { names, pushes: pushes.unwrap_or(kind == "registry"), file: None, format }
            }
            ("tar" | "cacheonly" | "oci" | "image" | "registry", _) => bail!("type={kind} does not take these options"),
            _ => bail!("type must be local, tar, oci, docker, image, registry or cacheonly"),
        })
    }

    /// Returns `None` unless this is an image.
    pub fn format(&self) -> Option<Format> {
        if let Self::Image { format, .. } = self { Some(*format) } else { None }
    }

    pub fn uses_stdout(&self) -> bool {
        matches!(self, Self::Tar(file) | Self::Image { file: Some(file), .. } if file == Path::new("-"))
    }

    /// Fails if the destination cannot take the result, before the build has cost anything.
    pub fn check(&self) -> Result<()> {
        if let Self::Dir(path) | Self::Tar(path) | Self::Image { file: Some(path), .. } = self {
            coracle_rootless::check_host_path(path)?;
        }
        let (path, checked) = match self {
            _ if self.uses_stdout() => {
                ensure!(!std::io::stdout().is_terminal(), "refusing to write an archive to a terminal: use dest=FILE");
                return Ok(());
            }
            Self::Dir(path) if path.exists() && !path.is_dir() => bail!("{} is not a directory", path.display()),
            Self::Tar(path) | Self::Image { file: Some(path), .. } if path.is_dir() => {
                bail!("{} is a directory, and the output is one file", path.display())
            }
            Self::Tar(path) => (path, coracle_files::check_kind(path, "a tar archive", is_tar_archive)),
            Self::Image { file: Some(path), .. } => {
                (path, coracle_files::check_kind(path, "an image archive", is_image_archive))
            }
            _ => return Ok(()),
        };
        checked.with_context(|| format!("write {}", path.display()))
    }

    /// Writes the files of the result, if that is what this asks for.
    pub fn write_files(&self, tree: &Tree) -> Result<()> {
        match self {
            Self::Dir(dir) => {
                let missing: Vec<_> = dir.ancestors().take_while(|it| *it != Path::new("") && !it.exists()).collect();
                std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
                missing.into_iter().try_for_each(give_to_caller)?;
                Ok(tree.write_dir(dir, caller())?)
            }
            Self::Tar(file) => write_archive(file, |output| Ok(tree.write_archive(output)?)),
            Self::Image { .. } | Self::CacheOnly => Ok(()),
        }
    }
}

/// Writes to a file that belongs to the caller, or for `-` to standard output.
pub(super) fn write_archive(path: &Path, write: impl FnOnce(&mut dyn Write) -> Result<()>) -> Result<()> {
    if path == Path::new("-") {
        return write(&mut std::io::stdout().lock());
    }
    write_file(path, |mut file| write(&mut file))?;
    if path.symlink_metadata().is_ok_and(|metadata| metadata.is_file()) { give_to_caller(path) } else { Ok(()) }
}

fn give_to_caller(path: &Path) -> Result<()> {
    let (uid, gid) = caller();
    std::os::unix::fs::lchown(path, Some(uid), Some(gid))
        .with_context(|| format!("change the owner of {}", path.display()))
}

/// Returns the user and the group that ran `sudo`, or else root's.
fn caller() -> (u32, u32) {
    let id = |name| std::env::var(name).ok().and_then(|id| id.parse().ok()).filter(|id| *id != u32::MAX).unwrap_or(0);
    (id("SUDO_UID"), id("SUDO_GID"))
}

/// Splits at the commas that are not between double quotes, as in `type=image,"name=a,b"`.
fn split_options(text: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let is_separator = move |character| {
        is_quoted ^= character == '"';
        character == ',' && !is_quoted
    };
    text.split(is_separator).map(|option| option.trim_matches('"'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_forms_of_buildx() {
        let image = |names: &[&str], pushes, file: Option<&str>| Export::Image {
            names: names.iter().map(|name| Reference::parse(name).unwrap()).collect(),
            pushes,
            file: file.map(Into::into),
            format: Format::default(),
        };
        for (text, expected) in [
            ("out", Export::Dir("out".into())),
            ("-", Export::Tar("-".into())),
            ("dest=a,type=local", Export::Dir("a".into())),
            ("type=oci", image(&[], false, Some("-"))),
            ("type=docker,dest=a.tar", image(&[], false, Some("a.tar"))),
            ("type=registry", image(&[], true, None)),
            (r#"type=image,"name=a,b:1",push=true"#, image(&["a", "b:1"], true, None)),
        ] {
            assert_eq!(Export::parse(text).unwrap(), expected, "{text}");
        }
        for text in ["type=local", "dest=a", "type=tar,push=true", "type=image,dest=a", "type=oci,compression=zstd"] {
            assert!(Export::parse(text).is_err(), "{text}");
        }
    }
}
