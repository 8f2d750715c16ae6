//! What a project leaves out even without an ignore file.

use std::fmt;
use std::fs::File;

use allotment_files::internal::is_draft;

use crate::files::{self, FileStamp};

/// Our own temporary files start with this.
pub(crate) const TEMPORARY_PREFIX: &str = ".allot-";

/// The last names of the paths at which common tools keep credentials.
const SECRET_PATHS: [&str; 29] = [
    ".aws",
    ".azure",
    ".boto",
    ".cargo/credentials.toml",
    ".config/gcloud",
    ".docker/config.json",
    ".dockercfg",
    ".envrc",
    ".git-credentials",
    ".gnupg",
    ".kube",
    ".my.cnf",
    ".netrc",
    ".npmrc",
    ".pgpass",
    ".pypirc",
    ".s3cfg",
    ".ssh",
    ".streamlit/secrets.toml",
    ".vault-token",
    "application_default_credentials.json",
    "credentials.pem",
    "huggingface/token",
    "id_dsa",
    "id_ecdsa",
    "id_ed25519",
    "id_rsa",
    "kaggle.json",
    "rclone.conf",
];
const SECRET_SUFFIXES: [&str; 6] = [".env", ".jks", ".key", ".p12", ".pfx", ".ppk"];

/// Why a file or directory is not in a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum OmissionCause {
    Unreadable,
    OutsideLink,
    Secret,
    Ignored,
    SpecialFile,
    Environment,
    ClusterData,
    /// Version control and caches, which nobody expects in a snapshot.
    Internal,
}

impl fmt::Display for OmissionCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unreadable => "unreadable",
            Self::OutsideLink => "link out of the project",
            Self::Secret => "secret",
            Self::Ignored => "ignored",
            Self::SpecialFile => "special file",
            Self::Environment => "virtual environment",
            Self::ClusterData => "a cluster's data",
            Self::Internal => "version control, cache or temporary",
        })
    }
}

/// Whether a file or directory travels in neither direction. The output of other jobs may be
/// arriving in drafts.
pub(crate) fn is_internal(name: &[u8]) -> bool {
    matches!(name, b".git" | b".hg" | b".svn" | b"__pycache__")
        || name.starts_with(TEMPORARY_PREFIX.as_bytes())
        || str::from_utf8(name).is_ok_and(is_draft)
}

/// Whether a name is that of the other version of a conflict, or of an editor's backup.
pub(crate) fn is_other_version(name: &[u8]) -> bool {
    name.ends_with(b"~")
}

pub(crate) fn has_secret_name(path: &[u8]) -> bool {
    let name = files::split(path).1;
    let is_at = |end: &&str| matches!(path.strip_suffix(end.as_bytes()), Some([] | [.., b'/']));
    let is_template = matches!(name, b".env.example" | b".env.sample" | b".env.template");
    SECRET_PATHS.iter().any(is_at)
        || SECRET_SUFFIXES
            .iter()
            .any(|it| name.ends_with(it.as_bytes()))
        || name.starts_with(b".env.") && !is_template
}

/// Recognizes a directory by a file in it, because it may have any name.
pub(crate) fn of_directory(parent: &File, name: &[u8]) -> Option<OmissionCause> {
    let markers = [
        ("pyvenv.cfg", OmissionCause::Environment),
        ("conda-meta", OmissionCause::Environment),
        ("agent.lock", OmissionCause::ClusterData),
        ("batch/chirp.key", OmissionCause::ClusterData),
    ];
    markers.into_iter().find_map(|(marker, cause)| {
        let found = FileStamp::at(parent, &[name, b"/", marker.as_bytes()].concat());
        found.ok().flatten().map(|_| cause)
    })
}

/// Whether this has a private key in PEM, also within a JSON string. Code that only mentions the
/// header has none.
pub(crate) fn has_private_key(data: &[u8]) -> bool {
    const MARK: &[u8] = b" PRIVATE KEY";
    /// The key's first line follows within this many bytes, after any further headers.
    const HEADERS_LEN_MAX: usize = 256;
    const LINE_LEN_MIN: usize = 60;
    memchr::memmem::find_iter(data, MARK).any(|at| {
        let rest = &data[at + MARK.len()..];
        let mut words = rest[..rest.len().min(HEADERS_LEN_MAX)]
            .split(|byte| !byte.is_ascii_alphanumeric() && !b"+/".contains(byte));
        (rest.starts_with(b"-----") || rest.starts_with(b" BLOCK-----"))
            && words.any(|word| word.len() >= LINE_LEN_MIN)
    })
}
