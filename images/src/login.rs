//! Registry credentials from Docker's `config.json`.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::Deserialize;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// Docker Hub's credentials are stored under its original address.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";
/// A credential helper is a program that answers from memory or a keyring.
const HELPER_TIMEOUT: Duration = Duration::from_secs(10);

/// Credentials for a registry.
#[derive(Clone, PartialEq, Eq)]
pub enum RegistryLogin {
    /// User and password.
    Password {
        /// The user name.
        user: String,
        /// The password.
        password: String,
    },
    /// A refresh token, which the registry's token server exchanges for access tokens.
    Identity(String),
}

impl std::fmt::Debug for RegistryLogin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Password { .. } => "Password(…)",
            Self::Identity(_) => "Identity(…)",
        })
    }
}

/// Why a registry's credentials could not be looked up.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RegistryLoginError {
    /// The configuration file cannot be read.
    #[error("{} cannot be read: {error}", path.display())]
    ReadConfig {
        /// The configuration file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The configuration file cannot be parsed.
    #[error("{} is not a valid Docker configuration: {error}", path.display())]
    InvalidConfig {
        /// The configuration file.
        path: PathBuf,
        /// The cause.
        error: serde_json::Error,
    },
    /// The credential helper cannot be run.
    #[error("the credential helper {program} cannot be run: {error}")]
    HelperFailed {
        /// The name of the helper program.
        program: String,
        /// The cause.
        error: io::Error,
    },
    /// The credential helper ran for too long.
    #[error("the credential helper {program} did not respond")]
    HelperTimedOut {
        /// The name of the helper program.
        program: String,
    },
    /// The credential helper's output cannot be parsed.
    #[error("the credential helper {program} returned invalid credentials: {error}")]
    HelperOutput {
        /// The name of the helper program.
        program: String,
        /// The cause.
        error: serde_json::Error,
    },
}

/// Docker's `config.json`, or the older `.dockercfg`, which held only the contents of `auths`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DockerConfig {
    auths: BTreeMap<String, DockerAuthEntry>,
    cred_helpers: BTreeMap<String, String>,
    creds_store: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct DockerAuthEntry {
    auth: Option<String>,
    username: Option<String>,
    password: Option<String>,
    identitytoken: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CredentialHelperOutput {
    username: String,
    secret: String,
}

impl DockerConfig {
    /// Parses either format.
    ///
    /// # Errors
    /// The text is not valid.
    pub fn parse(text: &str) -> Result<Self, serde_json::Error> {
        let config: Self = serde_json::from_str(text)?;
        let is_old = config.auths.is_empty()
            && config.cred_helpers.is_empty()
            && config.creds_store.is_none();
        if is_old && let Ok(auths) = serde_json::from_str(text) {
            return Ok(Self {
                auths,
                ..Self::default()
            });
        }
        Ok(config)
    }

    /// The same without credential helpers, which would answer with the agent's credentials.
    pub(crate) fn without_helpers(self) -> Self {
        Self {
            auths: self.auths,
            ..Self::default()
        }
    }

    /// Whether the file itself has credentials for a registry.
    pub fn has_login_for(&self, registry: &str) -> bool {
        find(&self.auths, registry)
            .and_then(DockerAuthEntry::login)
            .is_some()
    }

    /// A hash of the credentials that it contains.
    pub(crate) fn fingerprint(&self) -> String {
        let entries = self.auths.iter().map(|(registry, entry)| {
            let DockerAuthEntry {
                auth,
                username,
                password,
                identitytoken,
            } = entry;
            serde_json::json!([registry, auth, username, password, identitytoken])
        });
        let text = serde_json::Value::from_iter(entries).to_string();
        crate::pull::digest_of(text.as_bytes())
    }

    /// The credentials for a registry, from its own helper, the default helper, or the file itself.
    ///
    /// # Errors
    /// A helper cannot be run. Missing credentials are not an error.
    pub async fn login(&self, registry: &str) -> Result<Option<RegistryLogin>, RegistryLoginError> {
        let keys = |map: &BTreeMap<String, String>| find(map, registry).cloned();
        if let Some(helper) = keys(&self.cred_helpers).or_else(|| self.creds_store.clone()) {
            let found = run_helper(&helper, key_of(registry)).await?;
            if found.is_some() || self.auths.is_empty() {
                return Ok(found);
            }
        }
        Ok(find(&self.auths, registry).and_then(DockerAuthEntry::login))
    }
}

impl DockerAuthEntry {
    fn login(&self) -> Option<RegistryLogin> {
        if let Some(token) = self
            .identitytoken
            .as_ref()
            .filter(|token| !token.is_empty())
        {
            return Some(RegistryLogin::Identity(token.clone()));
        }
        if let (Some(user), Some(password)) = (&self.username, &self.password) {
            return Some(RegistryLogin::Password {
                user: user.clone(),
                password: password.clone(),
            });
        }
        let decoded = BASE64_STANDARD.decode(self.auth.as_ref()?.trim()).ok()?;
        let text = String::from_utf8(decoded).ok()?;
        let (user, password) = text.trim_end_matches('\0').split_once(':')?;
        Some(RegistryLogin::Password {
            user: user.to_owned(),
            password: password.to_owned(),
        })
    }
}

fn key_of(registry: &str) -> &str {
    match registry {
        "docker.io" => DOCKER_HUB_KEY,
        registry => registry,
    }
}

/// Finds a registry's entry. Keys may include a scheme and a path.
fn find<'a, T>(map: &'a BTreeMap<String, T>, registry: &str) -> Option<&'a T> {
    let bare = |key: &str| {
        let key = key.split_once("://").map_or(key, |(_, rest)| rest);
        key.split('/').next().unwrap_or_default().to_owned()
    };
    let wanted = bare(key_of(registry));
    map.get(key_of(registry)).or_else(|| {
        map.iter()
            .find(|(key, _)| bare(key) == wanted)
            .map(|(_, value)| value)
    })
}

/// Runs `docker-credential-NAME get`.
async fn run_helper(
    helper: &str,
    server: &str,
) -> Result<Option<RegistryLogin>, RegistryLoginError> {
    let program = format!("docker-credential-{helper}");

    let helper_call = async {
        let mut child = Command::new(&program)
            .arg("get")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(server.as_bytes()).await?;
        }
        child.wait_with_output().await
    };
    let output = match tokio::time::timeout(HELPER_TIMEOUT, helper_call).await {
        Ok(Ok(output)) => output,
        Ok(Err(error)) => return Err(RegistryLoginError::HelperFailed { program, error }),
        Err(_) => return Err(RegistryLoginError::HelperTimedOut { program }),
    };
    if !output.status.success() {
        // "credentials not found in native keychain" comes with exit code 1.
        return Ok(None);
    }
    let found: CredentialHelperOutput = serde_json::from_slice(&output.stdout)
        .map_err(|error| RegistryLoginError::HelperOutput { program, error })?;
    Ok(Some(if found.username == "<token>" {
        RegistryLogin::Identity(found.secret)
    } else {
        RegistryLogin::Password {
            user: found.username,
            password: found.secret,
        }
    }))
}

/// The source of credentials.
#[derive(Debug, Clone, Default)]
pub enum Logins {
    /// No credentials.
    #[default]
    None,
    /// Docker's configuration file, read again for each image because users may log in at any time.
    File(PathBuf),
    /// A fixed configuration.
    Explicit(DockerConfig),
}

impl Logins {
    /// The credentials for a registry.
    ///
    /// # Errors
    /// The file or a helper cannot be used.
    pub async fn of(&self, registry: &str) -> Result<Option<RegistryLogin>, RegistryLoginError> {
        match self {
            Self::None => Ok(None),
            Self::File(file) => read(file).await?.login(registry).await,
            Self::Explicit(config) => config.login(registry).await,
        }
    }
}

async fn read(file: &Path) -> Result<DockerConfig, RegistryLoginError> {
    let text = match tokio::fs::read_to_string(file).await {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(DockerConfig::default());
        }
        Err(error) => {
            return Err(RegistryLoginError::ReadConfig {
                path: file.to_owned(),
                error,
            });
        }
    };
    DockerConfig::parse(text.trim_start_matches('\u{feff}')).map_err(|error| {
        RegistryLoginError::InvalidConfig {
            path: file.to_owned(),
            error,
        }
    })
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::RegistryLogin as Login;

#[cfg(test)]
mod tests {
    use super::*;

    async fn login(text: &str, registry: &str) -> Option<RegistryLogin> {
        DockerConfig::parse(text)
            .unwrap()
            .login(registry)
            .await
            .unwrap()
    }

    #[tokio::test]
    async fn every_form_of_credentials_is_read() {
        let password = |user: &str, password: &str| {
            Some(RegistryLogin::Password {
                user: user.to_owned(),
                password: password.to_owned(),
            })
        };
        // user:pass:word
        let auths = r#"{"auths": {
            "https://index.docker.io/v1/": {"auth": "dXNlcjpwYXNzOndvcmQ="},
            "https://own:5000": {"username": "a", "password": "b"},
            "other/v2/": {"identitytoken": "t", "auth": "PHRva2VuPjo="}
        }}"#;
        assert_eq!(
            login(auths, "docker.io").await,
            password("user", "pass:word")
        );
        assert_eq!(login(auths, "own:5000").await, password("a", "b"));
        assert_eq!(
            login(auths, "other").await,
            Some(RegistryLogin::Identity("t".to_owned()))
        );
        assert_eq!(login(auths, "unknown").await, None);
        let old = r#"{"own:5000": {"auth": "dXNlcjpwYXNzOndvcmQ=", "email": "e"}}"#;
        assert_eq!(login(old, "own:5000").await, password("user", "pass:word"));
    }

    #[tokio::test]
    async fn a_helper_that_is_not_there_is_named() {
        let config = DockerConfig::parse(r#"{"credsStore": "nowhere"}"#).unwrap();
        let error = config.login("own").await.unwrap_err().to_string();
        assert!(error.contains("docker-credential-nowhere"), "{error}");
    }
}
