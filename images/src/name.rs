//! Image references: `nginx`, `ghcr.io/org/app:1.2`, `app@sha256:…`.

use std::fmt;
use std::str::FromStr;

use oci_spec::distribution::Reference;

/// The name of Docker's default registry, and the host that serves it.
const DOCKER_HUB: &str = "docker.io";
const DOCKER_HUB_HOST: &str = "registry-1.docker.io";

/// The name of an image in its registry.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ImageReference(Reference);

/// An invalid image name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{input:?} is not a valid image name: {reason}; write for example nginx:1.27 or \
     registry.example:5000/team/app:2"
)]
pub struct NameError {
    input: String,
    reason: String,
}

impl FromStr for ImageReference {
    type Err = NameError;

    /// Parses a name as Docker does. A `docker://` prefix, as HTCondor uses it, is ignored.
    fn from_str(text: &str) -> Result<Self, NameError> {
        let refuse = |reason: &str| NameError {
            input: text.chars().take(300).collect(),
            reason: reason.to_owned(),
        };
        let name = text.trim();
        let name = name.strip_prefix("docker://").unwrap_or(name);
        if name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(refuse("it is a bare id, which a registry cannot resolve"));
        }
        let reference: Reference = name.parse().map_err(|error| refuse(&format!("{error}")))?;
        Ok(Self(reference))
    }
}

impl fmt::Display for ImageReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl ImageReference {
    /// The registry as credentials and settings name it: `docker.io`, `registry.example:5000`.
    pub fn registry(&self) -> &str {
        self.0.registry()
    }

    /// The `host[:port]` that serves it.
    pub fn host(&self) -> &str {
        match self.registry() {
            DOCKER_HUB => DOCKER_HUB_HOST,
            registry => registry,
        }
    }

    /// The path in its registry: `library/nginx`.
    pub fn repository(&self) -> &str {
        self.0.repository()
    }

    /// The reference to request: the digest if there is one, otherwise the tag.
    pub fn version(&self) -> &str {
        self.digest().or_else(|| self.0.tag()).unwrap_or("latest")
    }

    /// The digest that the image must have.
    pub fn digest(&self) -> Option<&str> {
        self.0.digest()
    }

    /// The name pinned to a digest, so that it is unaffected by changes of its tag.
    #[must_use]
    pub fn pinned(&self, digest: &str) -> Self {
        Self(self.0.clone_with_digest(digest.to_owned()))
    }
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::ImageReference as Name;

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> ImageReference {
        text.parse().unwrap()
    }

    #[test]
    fn short_names_are_dockers() {
        for text in [
            "nginx",
            "docker.io/nginx",
            "index.docker.io/library/nginx:latest",
            "docker://nginx",
        ] {
            let name = name(text);
            assert_eq!(name.to_string(), "docker.io/library/nginx:latest", "{text}");
            assert_eq!(
                (name.host(), name.version()),
                ("registry-1.docker.io", "latest")
            );
        }
        let own = name("localhost:5555/team/app:2");
        assert_eq!(
            (own.host(), own.repository(), own.version()),
            ("localhost:5555", "team/app", "2")
        );
    }

    #[test]
    fn a_digest_takes_precedence_over_a_tag() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        let both = name(&format!("nginx:1.27@{digest}"));
        assert_eq!(both.version(), digest);
        assert_eq!(name("nginx:1.27").pinned(&digest).version(), digest);
    }

    #[test]
    fn an_invalid_name_is_rejected_with_an_example() {
        for text in [
            "",
            "Nginx",
            "a b",
            "nginx:",
            &"ab".repeat(32),
            "https://example.com/x",
        ] {
            let error = text.parse::<ImageReference>().unwrap_err().to_string();
            assert!(error.contains("nginx:1.27"), "{error}");
        }
    }
}
