//! The result of a build, and the options that change its form.

use coracle_image::{Draft, ImageRecord, MediaTypes, Reference};

use crate::Result;
use crate::error::invalid;
use crate::parse::boolean;

/// The result of a build, which is not in the store's index yet.
#[derive(Clone)]
pub struct Outcome {
    /// The files and the configuration.
    pub draft: Draft,
    /// The value of `SOURCE_DATE_EPOCH`.
    pub(super) time: Option<jiff::Timestamp>,
}

/// The options of an output that change the image.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Format {
    media_types: Option<MediaTypes>,
    rewrites_times: bool,
}

impl Format {
    /// Applies an option of `--output`, or returns `false` if it is of another kind. Fails for an invalid value.
    pub fn set(&mut self, key: &str, value: &str) -> Result<bool> {
        let is_on =
            || boolean(if value.is_empty() { "true" } else { value }).map_err(|error| invalid!("{key}: {error}"));
        match key {
            "oci-mediatypes" => self.media_types = Some(if is_on()? { MediaTypes::Oci } else { MediaTypes::Docker }),
            "rewrite-timestamp" => self.rewrites_times = is_on()?,
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Outcome {
    /// Returns the result as an output asks for it. Blocks.
    pub fn in_format(&self, format: Format, warn: &dyn Fn(&str)) -> Result<Self> {
        let mut draft = self.draft.clone();
        draft.media_types = format.media_types;
        match (format.rewrites_times, self.time) {
            (true, Some(time)) => draft = draft.clamp_file_times(time)?,
            (true, None) => warn("rewrite-timestamp has no effect without SOURCE_DATE_EPOCH"),
            (false, _) => {}
        }
        Ok(Self { draft, time: self.time })
    }

    /// Adds the image to the store. Blocks.
    pub fn finish(self, names: &[Reference]) -> Result<ImageRecord> {
        Ok(match self.time {
            Some(time) => self.draft.finish_at(time, names)?,
            None => self.draft.finish(names)?,
        })
    }
}
