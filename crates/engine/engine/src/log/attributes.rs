//! The tag, labels and variables that accompany the lines of a container's log.

use std::collections::BTreeMap;

use coracle_format::Template;
use coracle_json::{Value, json};
use regex::Regex;

use crate::names::short_id;
use crate::{Container, Error, Result};

impl Container {
    /// Returns the tag, labels and variables that its log options select, which `docker logs --details` prints.
    pub fn log_details(&self) -> Result<BTreeMap<String, String>> {
        let mut details = self.log_attributes();
        if self.config().log.text("tag").is_some() {
            details.insert("tag".to_owned(), self.log_tag()?);
        }
        Ok(details)
    }

    /// Returns the labels and variables that its log options select.
    pub(super) fn log_attributes(&self) -> BTreeMap<String, String> {
        let config = self.config();
        let labels = config.labels.iter().map(|(name, value)| ("labels", name.as_str(), value.as_str()));
        let variables = config.environment.iter().filter_map(|entry| entry.split_once('='));

        let mut attributes = BTreeMap::new();
        for (kind, name, value) in labels.chain(variables.map(|(name, value)| ("env", name, value))) {
            let is_listed = config.log.text(kind).is_some_and(|list| list.split(',').any(|listed| listed == name));
            let pattern = config.log.text(&format!("{kind}-regex")).and_then(|pattern| Regex::new(pattern).ok());
            if is_listed || pattern.is_some_and(|pattern| pattern.is_match(name)) {
                attributes.insert(name.to_owned(), value.to_owned());
            }
        }
        attributes
    }

    /// Renders the option `tag`.
    pub(super) fn log_tag(&self) -> Result<String> {
        let template = Template::parse(self.config().log.text("tag").unwrap_or("{{.ID}}"));
        let tag = template.and_then(|template| template.render_struct(&self.tag_fields()));
        tag.map_err(|error| Error::Invalid(format!("invalid log tag: {error}")))
    }

    /// Source: the fields and methods of Docker's `logger.Info`.
    fn tag_fields(&self) -> Value {
        let record = &self.record;
        let config = self.config();
        let arguments = config.arguments();
        let created = jiff::Timestamp::from_nanosecond(record.created_at.into()).unwrap_or_default();
        let log_path = if config.log.is_json_file() { self.log_path() } else { Default::default() };
        json!({
            "Config": config.log.options,
            "ContainerID": record.id,
            "ContainerName": format!("/{}", config.name),
            "ContainerEntrypoint": arguments.first().cloned().unwrap_or_default(),
            "ContainerArgs": arguments.get(1..).unwrap_or_default(),
            "ContainerImageID": record.image_id,
            "ContainerImageName": config.image,
            "ContainerCreated": created.strftime("%F %T%.f +0000 UTC").to_string(),
            "ContainerEnv": config.environment,
            "ContainerLabels": config.labels,
            "LogPath": log_path,
            "DaemonName": "docker",
            "ExtraAttributes": self.log_attributes(),
            "Hostname": super::driver::hostname(),
            "Command": arguments.join(" "),
            "ID": short_id(&record.id),
            "FullID": record.id,
            "Name": config.name,
            "ImageID": short_id(&record.image_id),
            "ImageFullID": record.image_id,
            "ImageName": config.image,
        })
    }
}
