//! The filters of `images` and `image prune`.

use coracle_image::{ImageConfig, ImageRecord, ImageStore};
use jiff::{SignedDuration, Timestamp};

use super::created_time;
use crate::{Error, Result};

/// A condition on an image.
#[derive(Debug, Clone)]
pub enum ImageFilter {
    /// Whether it must have no tag.
    Dangling(bool),
    /// `KEY` or `KEY=VALUE`, and whether the image must have it.
    Label(String, bool),
    /// A pattern for its repository or name, in which `*` is a wildcard.
    Reference(String),
    /// It was created earlier.
    Before(Timestamp),
    /// It was created later.
    Since(Timestamp),
}

impl ImageFilter {
    /// Parses `KEY=VALUE`. Images that it names are looked up in `store`.
    pub fn parse(text: &str, store: &ImageStore) -> Result<Self> {
        let created_at =
            |image: &str| Result::Ok(created_time(&store.image_config(&store.resolve(image)?.id)?.created));
        let invalid = |advice| Error::Invalid(format!("invalid filter {text:?}: use {advice}"));
        Ok(match text.split_once('=').unwrap_or((text, "")) {
            ("dangling", "true" | "1") => Self::Dangling(true),
            ("dangling", "false" | "0") => Self::Dangling(false),
            ("label", label) => Self::Label(label.to_owned(), true),
            ("label!", label) => Self::Label(label.to_owned(), false),
            ("reference", pattern) => Self::Reference(pattern.to_owned()),
            ("before", image) => Self::Before(created_at(image)?),
            ("since", image) => Self::Since(created_at(image)?),
            ("until", time) => Self::Before(
                parse_time(time)
                    .ok_or_else(|| invalid("a duration such as 24h, or a time such as 2026-01-31T12:00:00Z"))?,
            ),
            _ => return Err(invalid("dangling, label, reference, before, since or until")),
        })
    }

    /// Returns whether an image passes, under `name`, one of the patterns among `filters` and all the others.
    #[must_use]
    pub fn select(filters: &[Self], image: &ImageRecord, config: &ImageConfig, name: &str) -> bool {
        let (patterns, others): (Vec<_>, Vec<_>) = filters.iter().partition(|it| matches!(it, Self::Reference(_)));
        let matches = |filter: &&Self| filter.matches(image, config, name);
        others.iter().all(matches) && (patterns.is_empty() || patterns.iter().any(matches))
    }

    /// Returns whether an image passes under `name`, which is `repository:tag` or `repository@digest` as Docker prints it.
    #[must_use]
    pub fn matches(&self, image: &ImageRecord, config: &ImageConfig, name: &str) -> bool {
        match self {
            Self::Dangling(is_dangling) => image.tags.is_empty() == *is_dangling,
            Self::Label(label, is_required) => {
                let mut labels = config.config.labels.iter();
                labels.any(|(key, value)| key == label || format!("{key}={value}") == *label) == *is_required
            }
            Self::Reference(pattern) => {
                let repository =
                    name.split_once('@').or_else(|| name.rsplit_once(':')).map_or(name, |(repository, _)| repository);
                [name, repository].iter().any(|name| matches_wildcards(pattern, name))
            }
            Self::Before(time) => created_time(&config.created) < *time,
            Self::Since(time) => created_time(&config.created) > *time,
        }
    }
}

fn parse_time(text: &str) -> Option<Timestamp> {
    let ago = || Timestamp::now().checked_sub(text.parse::<SignedDuration>().ok()?).ok();
    let local = || text.parse::<jiff::civil::DateTime>().ok()?.to_zoned(jiff::tz::TimeZone::system()).ok();
    let seconds = || Timestamp::from_second(text.parse().ok()?).ok();
    text.parse().ok().or_else(seconds).or_else(ago).or_else(|| Some(local()?.timestamp()))
}

/// `*` stands for any characters but `/`.
fn matches_wildcards(pattern: &str, text: &str) -> bool {
    let Some((prefix, pattern)) = pattern.split_once('*') else { return pattern == text };
    let Some(rest) = text.strip_prefix(prefix) else { return false };
    let mut suffixes = (0..=rest.find('/').unwrap_or(rest.len())).filter_map(|start| rest.get(start..));
    suffixes.any(|suffix| matches_wildcards(pattern.trim_start_matches('*'), suffix))
}
