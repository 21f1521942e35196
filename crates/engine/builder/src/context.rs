//! The files of a build, and its Dockerfile.

use std::fs::File;
use std::io::{Read, Seek as _};
use std::path::{Path, PathBuf};

use coracle_dockerfile::{Dockerfile, GitSource, Options};
use coracle_host::Context as _;
use coracle_image::{ImageStore, Temporary, Tree};
use tokio::runtime::Handle;

use crate::backend::authorization;
use crate::{Cancel, Error, Result, git};

const DOCKERFILE_NAMES: [&str; 3] = ["Dockerfile", "dockerfile", "Containerfile"];
const DOCKERFILE_BYTES_MAX: u64 = 16 << 20;

/// What `COPY` reads. What was unpacked or downloaded for it is removed when it is dropped.
#[derive(Debug)]
pub struct Context {
    content: Content,
    _temporary: Option<Temporary>,
}

#[derive(Debug)]
enum Content {
    /// The caller's own directory, whose symlinks are trusted.
    Local(PathBuf),
    Unpacked(PathBuf),
    /// No files, but this Dockerfile.
    Dockerfile(Vec<u8>),
}

/// A parsed Dockerfile.
#[derive(Debug)]
pub struct Source {
    pub(crate) dockerfile: Dockerfile,
    /// The `.dockerignore` that would belong to it.
    pub(crate) ignore_file: Option<PathBuf>,
}

impl Context {
    /// Uses a directory as it is.
    pub fn dir(path: &Path) -> Result<Self> {
        if !path.is_dir() {
            return Err(Error::Invalid(format!("unable to prepare context: {} is not a directory", path.display())));
        }
        Ok(Self { content: Content::Local(path.to_owned()), _temporary: None })
    }

    /// Has no files.
    #[must_use]
    pub fn empty() -> Self {
        Self { content: Content::Dockerfile(Vec::new()), _temporary: None }
    }

    /// Uses files that came from elsewhere. Fails if their `.dockerignore` leads to a file of this machine.
    pub fn received(dir: &Path) -> Result<Self> {
        let root = dir.canonicalize().context(|| "open the build context".to_owned())?;
        if root.join(".dockerignore").canonicalize().is_ok_and(|path| !path.starts_with(&root)) {
            return Err(Error::Invalid(".dockerignore leads through a symlink out of the build context".to_owned()));
        }
        Ok(Self { content: Content::Unpacked(dir.to_owned()), _temporary: None })
    }

    /// Unpacks a tar archive, plain or compressed with gzip, zstd, xz or bzip2.
    pub fn from_archive(images: &ImageStore, archive: &File) -> Result<Self> {
        Self::unpack(images, archive)?
            .ok_or_else(|| Error::Invalid("the build context is not a tar archive".to_owned()))
    }

    /// Like [`Self::from_archive`], but any other file is a Dockerfile with an empty context.
    pub fn from_file(images: &ImageStore, mut file: &File) -> Result<Self> {
        if let Some(context) = Self::unpack(images, file)? {
            return Ok(context);
        }
        file.rewind().context(|| "read the Dockerfile".to_owned())?;
        Ok(Self { content: Content::Dockerfile(read("Dockerfile", file)?), _temporary: None })
    }

    /// Returns whether [`Self::remote`] is what `text` needs.
    #[must_use]
    pub fn is_remote(text: &str) -> bool {
        text.starts_with("http://") || text.starts_with("https://") || !matches!(GitSource::parse(text), Ok(None))
    }

    /// Checks out a Git repository, or downloads an archive or a Dockerfile.
    pub fn remote(images: &ImageStore, url: &str, cancel: &Cancel) -> Result<Self> {
        Self::remote_with(images, url, &Options::default(), cancel)
    }

    /// Like [`Self::remote`], with the secrets, SSH agents and arguments of a build.
    pub fn remote_with(images: &ImageStore, url: &str, options: &Options, cancel: &Cancel) -> Result<Self> {
        let temporary = images.temporary("context");
        let runtime = Handle::current();
        let Some(mut source) = GitSource::parse(url)? else {
            let header = authorization(url, options);
            cancel.block_on(&runtime, images.download(url, header.as_deref(), None, temporary.create_file()?))??;
            return Self::from_file(images, &File::open(temporary.path()).context(|| "read a download".to_owned())?);
        };
        let keep = options.build_args.get("BUILDKIT_CONTEXT_KEEP_GIT_DIR");
        source.keeps_git_dir |= keep.is_some_and(|value| ["1", "true"].contains(&value.as_str()));
        temporary.create_dir()?;
        cancel.block_on(&runtime, git::check_out(&source, temporary.path(), options))??;
        let dir = temporary.path().join(Tree(vec![temporary.path().to_owned()]).resolve(&source.subdir)?);
        if !dir.is_dir() {
            return Err(Error::Invalid(format!("the repository has no directory {}", source.subdir.display())));
        }
        Ok(Self { content: Self::received(&dir)?.content, _temporary: Some(temporary) })
    }

    /// Returns the directory, unless the context is empty.
    #[must_use]
    pub fn path(&self) -> Option<&Path> {
        match &self.content {
            Content::Local(dir) | Content::Unpacked(dir) => Some(dir),
            Content::Dockerfile(_) => None,
        }
    }

    /// Reads the Dockerfile at a path in the context, or the one with the usual name. In a context that was unpacked
    /// or downloaded, no path or symlink leads out.
    pub fn dockerfile(&self, path: Option<&Path>) -> Result<Source> {
        let locate = |path: &Path| match &self.content {
            Content::Local(dir) => Result::Ok(dir.join(path)),
            Content::Unpacked(dir) => Ok(dir.join(Tree(vec![dir.clone()]).resolve(path)?)),
            Content::Dockerfile(_) => {
                Err(Error::Invalid("the context is a Dockerfile, so none can be named".to_owned()))
            }
        };
        if let (Content::Dockerfile(content), None) = (&self.content, path) {
            return Source::parse("Dockerfile", content.as_slice());
        }
        for name in path.map_or(DOCKERFILE_NAMES.map(Path::new).to_vec(), |path| vec![path]) {
            let file = locate(name)?;
            if file.is_file() {
                let ignore_file = Some(locate(&name.with_added_extension("dockerignore"))?);
                return Ok(Source { ignore_file, ..Source::read(&file, &name.display().to_string())? });
            }
        }
        Err(Error::Invalid(match (path, &self.content) {
            (None, Content::Local(dir)) => format!("{} has no Dockerfile: name one with --file", dir.display()),
            _ => format!("Cannot locate specified Dockerfile: {}", path.unwrap_or(Path::new("Dockerfile")).display()),
        }))
    }

    fn unpack(images: &ImageStore, archive: &File) -> Result<Option<Self>> {
        let dir = images.temporary("context");
        dir.create_dir()?;
        let listed = coracle_image::extract_archive(archive, dir.path());
        let listed = listed.map_err(|error| error.during("extract the build context"))?;
        listed.map(|_| Ok(Self { content: Self::received(dir.path())?.content, _temporary: Some(dir) })).transpose()
    }
}

impl Source {
    /// Reads a Dockerfile from anywhere on this machine. Errors call it `name`.
    pub fn read(path: &Path, name: &str) -> Result<Self> {
        let file = File::open(path).context(|| format!("open {}", path.display()))?;
        let ignore_file = path.is_file().then(|| path.with_added_extension("dockerignore"));
        Ok(Self { ignore_file, ..Self::parse(name, file)? })
    }

    /// Reads a Dockerfile from a stream.
    pub fn parse(name: &str, content: impl Read) -> Result<Self> {
        Ok(Self { dockerfile: Dockerfile::parse(name, &read(name, content)?)?, ignore_file: None })
    }
}

fn read(name: &str, stream: impl Read) -> Result<Vec<u8>> {
    let mut content = Vec::new();
    stream.take(DOCKERFILE_BYTES_MAX + 1).read_to_end(&mut content).context(|| format!("read {name}"))?;
    if content.len() as u64 > DOCKERFILE_BYTES_MAX {
        return Err(Error::Invalid(format!("read {name}: it is larger than {DOCKERFILE_BYTES_MAX} bytes")));
    }
    Ok(content)
}
