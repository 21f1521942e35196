//! The methods of the image service.

use base64::Engine as _;
use bytes::Bytes;
use coracle_cri::{AuthConfig, Error, Image, Result};

use super::{Server, decode, encode, unimplemented};
use crate::convert::{required, state, stats};
use crate::messages as m;

/// Minimum length of an ID prefix; a shorter string could be an image name.
const ID_DIGITS_MIN: usize = 6;

impl Server {
    pub(super) async fn image_call(&self, method: &str, request: Bytes) -> Result<Vec<u8>> {
        match method {
            "ListImages" | "StreamImages" => {
                let filter = decode::<m::ListImagesRequest>(request)?.filter.and_then(|filter| filter.image);
                let images = match filter.filter(|spec| !spec.image.is_empty()) {
                    Some(spec) => self.find_image(&spec.image).await?.into_iter().collect(),
                    None => self.images.list_images().await?,
                };
                encode(&m::ListImagesResponse { images: images.into_iter().map(state::encode_image).collect() })
            }
            "ImageStatus" => {
                let image = self.find_image(&name(decode::<m::ImageStatusRequest>(request)?.image)?).await?;
                encode(&m::ImageStatusResponse { image: image.map(state::encode_image) })
            }
            "PullImage" => {
                let request: m::PullImageRequest = decode(request)?;
                let auth = request.auth.map(credentials).transpose()?;
                encode(&m::Text { value: self.images.pull_image(&name(request.image)?, auth.as_ref()).await? })
            }
            // By ID, because the CRI removes an image with all its names.
            "RemoveImage" => match self.find_image(&name(decode::<m::ImageStatusRequest>(request)?.image)?).await? {
                Some(image) => encode(&self.images.remove_image(&image.id).await?),
                None => Ok(Vec::new()),
            },
            "ImageFsInfo" => {
                let usage = stats::encode_filesystem(self.images.image_fs_info().await?, crate::now_nanos());
                encode(&m::ImageFsInfoResponse { image_filesystems: vec![usage] })
            }
            _ => Err(unimplemented(method)),
        }
    }

    /// Finds an image by name, by ID, or by an unambiguous prefix of its ID.
    async fn find_image(&self, name: &str) -> Result<Option<Image>> {
        let found = self.images.image_status(name).await?;
        let digits = name.trim_start_matches("sha256:");
        if found.is_some() || digits.len() < ID_DIGITS_MIN || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(found);
        }
        let mut all = self.images.list_images().await?;
        all.retain(|image| image.id.trim_start_matches("sha256:").starts_with(digits));
        Ok(all.pop().filter(|_| all.is_empty()))
    }
}

fn name(spec: Option<m::ImageSpec>) -> Result<String> {
    required(spec.map(|spec| spec.image).filter(|name| !name.is_empty()), "image")
}

fn credentials(auth: m::AuthConfig) -> Result<AuthConfig> {
    let m::AuthConfig { mut username, mut password, auth, identity_token, registry_token } = auth;
    if username.is_empty() && !auth.is_empty() {
        let text =
            base64::engine::general_purpose::STANDARD.decode(auth).ok().and_then(|text| String::from_utf8(text).ok());
        let pair = text.as_deref().and_then(|text| text.split_once(':'));
        let pair = pair.ok_or_else(|| Error::InvalidArgument("auth must be USERNAME:PASSWORD in base64".to_owned()))?;
        (username, password) = (pair.0.to_owned(), pair.1.to_owned());
    }
    Ok(AuthConfig { username, password, identity_token, registry_token })
}
