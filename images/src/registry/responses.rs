//! Parses registry responses other than images: challenges, tokens and tag lists.

use std::time::Duration;

use http::{HeaderMap, header};
use serde::Deserialize;

/// A registry's authentication challenge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Challenge {
    /// Basic authentication with user and password.
    Basic,
    /// A bearer token from this token server.
    Bearer {
        realm: String,
        service: Option<String>,
        scope: Option<String>,
    },
}

impl Challenge {
    /// The preferred supported challenge in a response.
    pub(super) fn of(headers: &HeaderMap) -> Option<Self> {
        let values = headers.get_all(header::WWW_AUTHENTICATE).iter();
        let mut found: Vec<Self> = values
            .filter_map(|value| Self::parse(value.to_str().ok()?))
            .collect();
        found.sort_by_key(|challenge| *challenge == Self::Basic);
        found.into_iter().next()
    }

    fn parse(text: &str) -> Option<Self> {
        let (kind, rest) = text
            .trim()
            .split_once(' ')
            .unwrap_or_else(|| (text.trim(), ""));
        if kind.eq_ignore_ascii_case("basic") {
            return Some(Self::Basic);
        }
        if !kind.eq_ignore_ascii_case("bearer") {
            return None;
        }
        let value = |name: &str| parameter(rest, name);
        Some(Self::Bearer {
            realm: value("realm")?,
            service: value("service").filter(|service| !service.is_empty()),
            scope: value("scope").filter(|scope| !scope.is_empty()),
        })
    }
}

/// The value of `name` in `a="1",b=2`. A quoted value may contain commas.
fn parameter(text: &str, name: &str) -> Option<String> {
    let mut rest = text.trim_start_matches([' ', ',']);
    while let Some((key, value)) = rest.split_once('=') {
        let (value, after) = match value.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => value.split_once(',').unwrap_or((value, "")),
        };
        if key.trim().eq_ignore_ascii_case(name) {
            return Some(value.trim().to_owned());
        }
        rest = after.trim_start_matches([' ', ',']);
    }
    None
}

/// A token server's response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RegistryToken {
    pub(super) value: String,
    pub(super) lifetime: Option<Duration>,
}

/// Why a token server's response is unusable.
#[derive(Debug, thiserror::Error)]
pub(super) enum TokenResponseError {
    #[error("its token server returned no token: {0}")]
    InvalidJson(serde_json::Error),
    #[error("its token server returned no token")]
    NoToken,
}

impl RegistryToken {
    /// Parses a token response.
    ///
    /// # Errors
    /// The text contains no token.
    pub(super) fn read(text: &[u8]) -> Result<Self, TokenResponseError> {
        #[derive(Deserialize)]
        struct TokenResponse {
            token: Option<String>,
            access_token: Option<String>,
            expires_in: Option<u64>,
        }
        let response: TokenResponse =
            serde_json::from_slice(text).map_err(TokenResponseError::InvalidJson)?;
        let value = response.token.or(response.access_token);
        Ok(Self {
            value: value.ok_or(TokenResponseError::NoToken)?,
            lifetime: response.expires_in.map(Duration::from_secs),
        })
    }
}

/// The `Retry-After` delay, if it is given in seconds. A date is ignored, because clocks differ.
pub(super) fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let value = headers.get(header::RETRY_AFTER)?.to_str().ok()?;
    value.trim().parse().ok().map(Duration::from_secs)
}

/// The tags in a response to `tags/list`.
pub(super) fn tags_in(text: &[u8]) -> Vec<String> {
    #[derive(Deserialize)]
    struct TagListResponse {
        tags: Option<Vec<String>>,
    }
    let list: Option<TagListResponse> = serde_json::from_slice(text).ok();
    list.and_then(|list| list.tags).unwrap_or_default()
}

/// Encodes fields as a query string or form.
pub(super) fn form(fields: &[(&str, &str)]) -> String {
    let mut form = url::form_urlencoded::Serializer::new(String::new());
    form.extend_pairs(fields).finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(name: header::HeaderName, values: &[&'static str]) -> HeaderMap {
        let values = values
            .iter()
            .map(|value| (name.clone(), value.parse().unwrap()));
        values.collect()
    }

    #[test]
    fn a_challenge_is_read_as_registries_write_it() {
        let values = "Bearer realm=\"https://auth.example/token?x=1\",service=\"reg\",scope=\"repository:a/b:pull,push\"";
        let of =
            |values: &[&'static str]| Challenge::of(&headers(header::WWW_AUTHENTICATE, values));
        let bearer = Challenge::Bearer {
            realm: "https://auth.example/token?x=1".to_owned(),
            service: Some("reg".to_owned()),
            scope: Some("repository:a/b:pull,push".to_owned()),
        };
        assert_eq!(of(&["Basic realm=\"r\"", values]), Some(bearer));
        assert_eq!(of(&["basic"]), Some(Challenge::Basic));
        // Some registries omit the service and the scope.
        assert!(matches!(
            of(&["bearer realm=\"x\""]),
            Some(Challenge::Bearer { service: None, .. })
        ));
        assert_eq!(of(&["Negotiate"]), None);
    }

    #[test]
    fn tokens_have_two_names() {
        let token = RegistryToken::read(br#"{"access_token": "t", "expires_in": 300}"#).unwrap();
        assert_eq!(
            (token.value.as_str(), token.lifetime),
            ("t", Some(Duration::from_secs(300)))
        );
        assert!(RegistryToken::read(b"{}").is_err() && RegistryToken::read(b"<html>").is_err());
    }

    #[test]
    fn fields_are_escaped() {
        assert_eq!(
            form(&[("scope", "repository:a/b:pull"), ("x", "é")]),
            "scope=repository%3Aa%2Fb%3Apull&x=%C3%A9"
        );
    }
}
