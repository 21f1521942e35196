//! Decides whether a pod must show credentials for an image that is on the node already. Source: KEP-2535.

/// Source: `imagePullCredentialsVerificationPolicy`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum PullVerification {
    /// Every pod may use every image.
    Never,
    /// An image that no pod has pulled is open to all.
    #[default]
    ExceptPreloaded,
    /// Only these repositories are open to all. An entry that ends with `/*` stands for all below it.
    ExceptListed(Vec<String>),
    /// A preloaded image must be pulled too.
    Always,
}

impl PullVerification {
    /// Returns whether a pod needs credentials that have pulled the image. `names` are its repository as the pod writes
    /// it and in full.
    #[must_use]
    pub fn applies(&self, names: [&str; 2], was_pulled: bool) -> bool {
        let matches = |pattern: &str, name: &str| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == pattern,
        };
        match self {
            Self::Never => false,
            Self::ExceptPreloaded => was_pulled,
            Self::ExceptListed(list) => !list.iter().any(|pattern| names.iter().any(|name| matches(pattern, name))),
            Self::Always => true,
        }
    }

    /// Returns the policy's name in a KubeletConfiguration.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Never => "NeverVerify",
            Self::ExceptPreloaded => "NeverVerifyPreloadedImages",
            Self::ExceptListed(_) => "NeverVerifyAllowlistedImages",
            Self::Always => "AlwaysVerify",
        }
    }
}

/// Returns an image's name without its tag and digest.
#[must_use]
pub fn without_version(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or_default();
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_opens_repositories_and_whole_paths() {
        let policy = PullVerification::ExceptListed(vec!["images.test/team/*".into(), "images.test:5000/app".into()]);
        for (image, applies) in [
            ("images.test/team/a/b:1", false),
            ("images.test/teams/a:1", true),
            ("images.test:5000/app:1@sha256:0", false),
            ("images.test:5000/app/other", true),
        ] {
            assert_eq!(policy.applies([without_version(image); 2], false), applies, "{image}");
        }
    }
}
