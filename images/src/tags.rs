//! Resolves tags to digests, for callers that start many containers which must all run the same
//! image.

use std::collections::BTreeSet;

use oci_spec::image::ImageConfiguration;

use crate::errors::PullError;
use crate::name::ImageReference;
use crate::process::ImageProcess;
use crate::pull::digest_of;
use crate::registry::{RegistryClient, RegistrySettings};
use crate::web::DownloadClient;

/// Resolves tags to digests without pulling images.
#[derive(Debug)]
pub struct TagResolver(RegistryClient);

impl TagResolver {
    /// A resolver that sends its requests over `web`.
    pub fn new(web: DownloadClient, registries: RegistrySettings) -> Self {
        Self(RegistryClient::new(web, registries))
    }

    /// The current digest of the image with this name. For a multi-platform image this is the
    /// digest of the index, from which each machine selects its own entry.
    ///
    /// # Errors
    /// [`PullError`].
    pub async fn digest(&self, name: &ImageReference) -> Result<String, PullError> {
        if let Some(digest) = name.digest() {
            return Ok(digest.to_owned());
        }
        if let Some(digest) = self.0.current_digest(name, &|_| {}).await? {
            return Ok(digest);
        }
        let manifest = self.0.manifest(name, name.version(), &|_| {}).await?;
        Ok(digest_of(&manifest))
    }

    /// The JSON of the configuration of the image for this machine's platform.
    pub(crate) async fn configuration(&self, name: &ImageReference) -> Result<Vec<u8>, PullError> {
        let (_, manifest) = self.0.platform_manifest(name, &|_| {}).await?;
        let text = self.0.small_blob(name, manifest.config(), &|_| {}).await?;
        Ok(Vec::from(&text[..]))
    }

    /// The TCP ports that the image for this machine's platform exposes, in ascending order.
    ///
    /// # Errors
    /// [`PullError`].
    pub async fn exposed_ports(&self, name: &ImageReference) -> Result<Vec<u16>, PullError> {
        let text = self.configuration(name).await?;
        let config = ImageConfiguration::from_reader(&text[..]);
        let config = config.map_err(|error| PullError::Corrupt {
            image: name.to_string(),
            reason: format!("its image configuration is invalid: {error}"),
        })?;
        let all = ImageProcess::of(&config).ports;
        let tcp = all
            .iter()
            .filter_map(|it| it.trim_end_matches("/tcp").parse().ok());
        Ok(Vec::from_iter(BTreeSet::from_iter(tcp)))
    }
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::TagResolver as Tags;

#[cfg(test)]
mod tests {
    use super::*;
    use http::{Response, StatusCode};
    use http_body_util::{BodyExt, Full};

    fn tags(status: StatusCode) -> TagResolver {
        let web = DownloadClient::new(move |request| {
            let is_tag = request.uri().path().ends_with("/manifests/1.27");
            let status = if is_tag {
                status
            } else {
                StatusCode::NOT_FOUND
            };
            let body = Full::new("{}".into()).map_err(|never| match never {});
            let mut answer = Response::new(body.boxed());
            *answer.status_mut() = status;
            Box::pin(async { Ok(answer) })
        });
        TagResolver::new(web, RegistrySettings::default())
    }

    #[tokio::test]
    async fn a_tag_has_the_digest_of_what_its_registry_answers() {
        let name = "reg.example/nginx:1.27".parse().unwrap();
        let digest = tags(StatusCode::OK).digest(&name).await.unwrap();
        // `printf '{}' | sha256sum`
        let known = "sha256:44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a";
        assert_eq!(digest, known);
        let pinned = name.pinned(known);
        let unasked = tags(StatusCode::NOT_FOUND).digest(&pinned).await.unwrap();
        assert_eq!(unasked, known);
        let error = tags(StatusCode::NOT_FOUND).digest(&name).await.unwrap_err();
        assert!(matches!(error, PullError::Unknown { .. }), "{error}");
    }
}
