//! `--filter` of `images` and `image prune`.

use anyhow::{Context as _, Result, bail};
use coracle_image::{ImageConfig, ImageRecord, ImageStore};
use jiff::{SignedDuration, Timestamp};

#[derive(Debug)]
pub(super) enum Filter {
    Dangling(bool),
    /// `KEY` or `KEY=VALUE`, and whether the image must have it.
    Label(String, bool),
    Reference(String),
    Before(Timestamp),
    Since(Timestamp),
}

impl Filter {
    pub fn parse(text: &str, store: &ImageStore) -> Result<Self> {
        let created_at =
            |image: &str| Result::<_>::Ok(created(&store.image_config(&store.resolve(image)?.id)?.created));
        Ok(match text.split_once('=').unwrap_or((text, "")) {
            ("dangling", "true" | "1") => Self::Dangling(true),
            ("dangling", "false" | "0") => Self::Dangling(false),
            ("label", label) => Self::Label(label.to_owned(), true),
            ("label!", label) => Self::Label(label.to_owned(), false),
            ("reference", pattern) => Self::Reference(pattern.to_owned()),
            ("before", image) => Self::Before(created_at(image)?),
            ("since", image) => Self::Since(created_at(image)?),
            ("until", time) => Self::Before(parse_time(time).with_context(|| {
                format!("invalid filter {text:?}: use a duration such as 24h, or a time such as 2026-01-31T12:00:00Z")
            })?),
            _ => bail!("invalid filter {text:?}: use dangling, label, reference, before, since or until"),
        })
    }

    /// Whether an image passes under `name`, which is `repository:tag` as Docker prints it.
    pub fn matches(&self, image: &ImageRecord, config: &ImageConfig, name: &str) -> bool {
        match self {
            Self::Dangling(is_dangling) => image.tags.is_empty() == *is_dangling,
            Self::Label(label, is_required) => {
                let mut labels = config.config.labels.iter();
                labels.any(|(key, value)| key == label || format!("{key}={value}") == *label) == *is_required
            }
            Self::Reference(pattern) => {
                let repository = name.rsplit_once(':').map_or(name, |(repository, _)| repository);
                [name, repository].iter().any(|name| matches_wildcards(pattern, name))
            }
            Self::Before(time) => created(&config.created) < *time,
            Self::Since(time) => created(&config.created) > *time,
        }
    }
}

/// Parses the creation time of an image. One that is missing is the epoch.
pub(super) fn created(text: &str) -> Timestamp {
    text.parse().unwrap_or(Timestamp::UNIX_EPOCH)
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
