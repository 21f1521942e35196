//! Delivers the result of a build: to the image store, a registry or the client.

use std::io::Write;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use coracle_builder::{Format, Outcome, try_each};
use coracle_engine::{Event, parse};
use coracle_image::{ImageRecord, Reference};

use crate::build::Build;
use crate::filesync;
use crate::messages::Attributes;
use crate::messages::control::SolveRequest;
use crate::messages::session::Packet;
use crate::progress::Step;

pub(crate) const IMAGE_ID: &str = "containerimage.config.digest";
/// The manifest's digest once the image has left this machine. Until then it is the ID, as in Docker's classic store.
const IMAGE_DIGEST: &str = "containerimage.digest";

/// One `--output`.
#[derive(Debug)]
pub struct Export {
    kind: Kind,
    names: Vec<Reference>,
    pushes: bool,
    format: Format,
    /// The options that have no effect.
    unused: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Image,
    ImageArchive,
    Dir,
    Tar,
}

impl Export {
    /// Reads the type and the options of an exporter. An image gets `names` besides those in the options.
    pub fn parse(kind: &str, attributes: &Attributes, names: &[Reference]) -> Result<Self> {
        let kind = match kind {
            "moby" | "image" => Kind::Image,
            "oci" | "docker" => Kind::ImageArchive,
            "local" => Kind::Dir,
            "tar" => Kind::Tar,
            _ => bail!("the output type {kind:?} is not supported by Coracle"),
        };

        let mut export =
            Self { kind, names: names.to_vec(), pushes: false, format: Format::default(), unused: Vec::new() };
        for (key, value) in attributes {
            if export.format.set(key, value)? {
                continue;
            }
            match (key.as_str(), value.as_str()) {
                ("name", names) => {
                    for name in names.split(',').filter(|name| !name.is_empty()) {
                        export.names.push(Reference::parse_tag(name)?);
                    }
                }
                ("push", _) if kind == Kind::Image => export.pushes = value.is_empty() || parse::boolean(value)?,
                ("tar", "false") | ("push-by-digest" | "platform-split", "true") | ("mode", "delete") => {
                    bail!("the output option {key}={value} is not supported by Coracle")
                }
                // They are meant for the client, or ask for what is done anyway.
                ("prefer-image-digest" | "unpack" | "load" | "dest" | "tar" | "mode" | "platform-split", _)
                | ("compression", "gzip")
                | ("store", "true") => {}
                _ => export.unused.push(key.clone()),
            }
        }
        ensure!(!export.pushes || !export.names.is_empty(), "tag is needed when pushing to registry");
        Ok(export)
    }

    pub(crate) fn all_of(request: &SolveRequest) -> Result<Vec<Self>> {
        if request.exporters.is_empty() && !request.only_exporter.is_empty() {
            return Ok(vec![Self::parse(&request.only_exporter, &request.only_exporter_attributes, &[])?]);
        }
        request.exporters.iter().map(|exporter| Self::parse(&exporter.kind, &exporter.attributes, &[])).collect()
    }
}

impl Build {
    /// Returns what clients write to their metadata file.
    pub fn export(&self, outcome: &Outcome, exports: &[Export]) -> Result<Attributes> {
        let mut metadata = Attributes::new();
        for (index, export) in exports.iter().enumerate() {
            export.unused.iter().for_each(|key| self.progress.warn(&format!("the output option {key} has no effect")));
            let outcome = &outcome.in_format(export.format, &|text| self.progress.warn(text))?;
            let tree = outcome.draft.tree();
            match export.kind {
                Kind::Image => {
                    metadata.extend(self.progress.step("exporting to image", |step| self.store(outcome, export, step))?)
                }
                Kind::ImageArchive => {
                    let image = outcome.clone().finish(&[])?;
                    metadata.extend(describe(&image, export));
                    let images = [(image, export.names.clone())];
                    self.send_file(index, |file| Ok(self.host.images.store.save(&images, file)?))?;
                }
                Kind::Tar => self.send_file(index, |file| Ok(tree.write_archive(file)?))?,
                Kind::Dir => self.progress.step("exporting to client directory", |step| {
                    let mut transfer = step.transfer("copying files");
                    filesync::send(&mut self.session()?.write_output::<Packet>(index), &tree, &mut |bytes| {
                        transfer.add(bytes)
                    })
                })?,
            }
        }
        Ok(metadata)
    }

    fn store(&self, outcome: &Outcome, export: &Export, step: &Step<'_>) -> Result<Attributes> {
        let image = outcome.clone().finish(&export.names)?;
        // Scripts look for these lines.
        step.note(&format!("writing image {}", image.id));
        for name in &export.names {
            step.note(&format!("naming to {name}"));
            self.host.engine.record(Event::new(
                "image",
                "tag",
                image.id.as_str(),
                &[("name", name.familiar().as_str())],
            ));
        }

        let mut metadata = describe(&image, export);
        for name in export.names.iter().filter(|_| export.pushes).map(Reference::to_string) {
            let candidates = self.credentials(&name);
            let layers = step.layers();
            let pushed = self.wait(try_each(&candidates, |it| self.host.images.store.push(&name, it, &layers)))??;
            step.note(&format!("pushing manifest for {name}@{}", pushed.digest));
            metadata.insert(IMAGE_DIGEST.to_owned(), pushed.digest.to_string());
        }
        Ok(metadata)
    }

    fn send_file(&self, index: usize, write: impl FnOnce(&mut dyn Write) -> Result<()>) -> Result<()> {
        self.progress.step("exporting to client tarball", |_| {
            let mut file = self.session()?.write_output::<Bytes>(index);
            write(&mut file)?;
            file.close()
        })
    }
}

fn describe(image: &ImageRecord, export: &Export) -> Attributes {
    let names: Vec<_> = export.names.iter().map(Reference::to_string).collect();
    let digest = if export.kind == Kind::Image { &image.id } else { &image.manifest };
    let fields =
        [(IMAGE_ID, image.id.to_string()), (IMAGE_DIGEST, digest.to_string()), ("image.name", names.join(","))];
    fields.into_iter().filter(|(_, value)| !value.is_empty()).map(|(key, value)| (key.to_owned(), value)).collect()
}
