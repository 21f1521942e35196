//! The parameter `platform`. The messages are those of containerd's `platforms.Parse`.

use coracle_image::{ImageConfig, Platform};

use crate::error::{Error, Result};
use crate::http::Query;

const OTHER_SYSTEMS: [&str; 7] = ["darwin", "freebsd", "macos", "netbsd", "openbsd", "solaris", "windows"];

/// Parses any `OS[/ARCHITECTURE[/VARIANT]]`, or an architecture of Linux.
pub(super) fn requested(query: &Query) -> Result<Option<Platform>> {
    let Some(text) = query.optional("platform").map(str::to_ascii_lowercase) else { return Ok(None) };
    if let Ok(known) = Platform::parse(&text) {
        return Ok(Some(known));
    }

    let parts: Vec<_> = text.splitn(3, '/').collect();
    let is_name = |part: &str| !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));
    if let Some((part, kind)) = parts.iter().zip(["OS", "architecture", "variant"]).find(|(part, _)| !is_name(part)) {
        return Err(Error::invalid(format!("{part:?} is an invalid {kind} component of {text:?}")));
    }
    if parts.len() == 1 && !OTHER_SYSTEMS.contains(&text.as_str()) {
        return Err(Error::invalid(format!("{text:?}: unknown operating system or architecture")));
    }

    let [os, architecture, variant] =
        std::array::from_fn(|index| parts.get(index).copied().unwrap_or_default().to_owned());
    Ok(Some(Platform { os, architecture, variant }))
}

/// Returns the requested platform, or else this machine's. Fails for another operating system.
pub(super) fn of_linux(query: &Query) -> Result<Platform> {
    let platform = requested(query)?.unwrap_or_else(Platform::native);
    if platform.os != "linux" {
        return Err(Error::invalid(format!("{}: operating system is not supported", platform.os)));
    }
    Ok(platform)
}

/// Returns the configuration that an imported image starts with.
pub(super) fn for_import(query: &Query) -> Result<ImageConfig> {
    let Platform { os, architecture, variant } = of_linux(query)?;
    Ok(ImageConfig { os, architecture, variant, ..ImageConfig::default() })
}

/// Fails as for a missing image if this one is for another platform, so that the client pulls.
pub(crate) fn check_image(query: &Query, name: &str, image: &ImageConfig) -> Result<()> {
    if requested(query)?.is_some_and(|wanted| wanted.os != "linux" || !wanted.accepts(image)) {
        let wanted = query.text("platform");
        return Err(Error::not_found(format!(
            "image with reference {name} was found but does not match the specified platform {wanted}"
        )));
    }
    Ok(())
}
