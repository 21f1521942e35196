//! Which image a name means when several machines have one under it.

use coracle_image::{Digest, ImageRecord, ImageStore};
use serde::{Deserialize, Serialize};

/// What a name means on one machine: the response to `GET /images/name`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Offer {
    pub id: Digest,
    pub manifest: Digest,
    /// From the image's configuration; may be empty.
    pub created: String,
    pub architecture: String,
}

impl Offer {
    /// Blocks.
    pub fn of(images: &ImageStore, image: &ImageRecord) -> coracle_image::Result<Self> {
        let config = images.image_config(&image.id)?;
        let id = image.id.clone();
        let manifest = image.manifest.clone();
        Ok(Self { id, manifest, created: config.created, architecture: config.architecture })
    }

    fn created(&self) -> Option<jiff::Timestamp> {
        self.created.parse().ok()
    }
}

/// The image that this node has under a name.
pub(crate) struct Present {
    pub offer: Offer,
    /// Whether a command put it here, rather than a pod.
    pub is_own: bool,
}

/// Returns the index of the offer to use, or `None` to go on with what the node has or can pull.
///
/// The image that was created last wins. An image that pods have brought to the node follows the control planes, even
/// back to an older one, but only if `all_answered`: the one that it came from may be down.
pub(crate) fn choose(
    present: Option<&Present>,
    offers: &[Offer],
    architecture: &str,
    all_answered: bool,
) -> Option<usize> {
    let runs_here = |offer: &Offer| offer.architecture.is_empty() || offer.architecture == architecture;
    let candidates = offers.iter().enumerate().filter(|(_, offer)| runs_here(offer));
    let (index, best) = candidates.max_by_key(|&(_, offer)| (offer.created(), &offer.id))?;
    let stays = present.is_some_and(|Present { offer, is_own }| {
        offer.id != best.id && (*is_own || !all_answered) && offer.created() >= best.created()
    });
    (!stays).then_some(index)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(year: u32, architecture: &str) -> Offer {
        let created = format!("{year}-01-01T00:00:00Z");
        let id = Digest::of(&year.to_be_bytes());
        Offer { manifest: id.clone(), id, created, architecture: architecture.to_owned() }
    }

    #[test]
    fn the_latest_image_wins_and_copies_follow_the_control_planes() {
        let offers = [offer(2020, "amd64"), offer(2022, "amd64"), offer(2024, "arm64")];
        for (present, all_answered, expected) in [
            (None, false, Some(1)),
            (Some((2021, true)), true, Some(1)),
            (Some((2022, true)), true, Some(1)),
            (Some((2023, true)), true, None),
            (Some((2023, false)), true, Some(1)),
            (Some((2023, false)), false, None),
        ] {
            let own = present.map(|(year, is_own)| Present { offer: offer(year, "amd64"), is_own });
            assert_eq!(choose(own.as_ref(), &offers, "amd64", all_answered), expected, "{present:?} {all_answered}");
        }
        assert_eq!(choose(None, &offers, "riscv64", true), None);
    }
}
