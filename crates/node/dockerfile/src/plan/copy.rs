//! Plans `COPY` and `ADD`.

use std::path::PathBuf;

use coracle_image::Digest;

use super::{Input, Mode};
use crate::error::invalid;
use crate::expand::expand_heredoc;
use crate::parse::json_array;
use crate::{GitSource, Result};

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct CopyStep {
    pub sources: Vec<Source>,
    /// Relative to the root.
    pub destination: PathBuf,
    /// Whether the destination is written as a directory.
    pub into_dir: bool,
    /// A stage or an image; `None` for the build context.
    pub from: Option<String>,
    pub chown: Option<String>,
    pub chmod: Option<Mode>,
    /// Patterns in the syntax of `.dockerignore`, relative to each source.
    pub excludes: Vec<String>,
    /// Whether sources keep their paths below the destination.
    pub keeps_parents: bool,
    /// Whether local archives are extracted.
    pub extracts: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// May contain wildcards.
    Path(String),
    Heredoc {
        name: String,
        content: String,
    },
    Url {
        url: String,
        checksum: Option<Digest>,
        extracts: bool,
    },
    Git(GitSource),
}

pub(super) fn plan(input: &Input<'_>) -> Result<CopyStep> {
    let instruction = input.instruction;
    let words = json_array(&instruction.arguments);
    let words = words.unwrap_or_else(|| input.words().into_iter().map(Into::into).collect());
    let Some((destination, sources)) = words.split_last().filter(|(_, sources)| !sources.is_empty()) else {
        return Err(invalid!("{} requires a source and a destination", instruction.keyword));
    };
    if destination.starts_with("<<") {
        return Err(invalid!("the destination cannot be a heredoc"));
    }
    // `--link` changes how a layer is cached, not what it contains.
    input.boolean_flag("link")?;
    let mut heredocs = instruction.heredocs.iter().peekable();
    let source = |word: &String| match heredocs.next_if(|heredoc| heredoc.marker == *word) {
        Some(heredoc) if heredoc.name.contains('/') || word.ends_with(['<', '-']) => {
            Err(invalid!("a heredoc source is written <<NAME, where NAME is a file name"))
        }
        Some(heredoc) => {
            let content = &heredoc.content;
            let content = if heredoc.expands {
                input.budget.spend(expand_heredoc(content, input.variables)?)?
            } else {
                content.clone()
            };
            Ok(Source::Heredoc { name: heredoc.name.clone(), content })
        }
        None => classify(input.expand(word)?, input),
    };
    let sources = sources.iter().map(source).collect::<Result<Vec<_>>>()?;
    if input.flag("checksum")?.is_some() && !matches!(sources.as_slice(), [Source::Url { .. } | Source::Git(_)]) {
        return Err(invalid!("--checksum needs one source that is a URL"));
    }
    let destination = input.expand(destination)?;
    Ok(CopyStep {
        sources,
        into_dir: matches!(destination.rsplit('/').next(), Some("" | "." | "..")),
        destination: input.in_working_dir(&destination),
        from: input.flag("from")?,
        chown: input.flag("chown")?,
        chmod: input.flag("chmod")?.as_deref().map(Mode::parse).transpose()?,
        excludes: input.flag_values("exclude")?,
        keeps_parents: input.boolean_flag("parents")?.unwrap_or(false),
        extracts: input.boolean_flag("unpack")?.unwrap_or(instruction.keyword == "ADD"),
    })
}

fn classify(source: String, input: &Input<'_>) -> Result<Source> {
    let repository = GitSource::parse(&source)?;
    let checksum = input.flag("checksum")?;
    if repository.is_none() && !source.starts_with("http://") && !source.starts_with("https://") {
        return Ok(Source::Path(source));
    } else if input.instruction.keyword == "COPY" {
        return Err(invalid!("the source of COPY cannot be a URL: use ADD"));
    }
    Ok(match repository {
        Some(repository) => Source::Git(GitSource {
            keeps_git_dir: input.boolean_flag("keep-git-dir")?.unwrap_or(repository.keeps_git_dir),
            checksum: checksum.unwrap_or(repository.checksum),
            ..repository
        }),
        None => Source::Url {
            url: source,
            checksum: checksum.as_deref().map(Digest::parse).transpose()?,
            extracts: input.boolean_flag("unpack")?.unwrap_or(false),
        },
    })
}
