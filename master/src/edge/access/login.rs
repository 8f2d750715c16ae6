//! Logins through an OpenID provider: the device flow for the CLI, and the authorization code flow
//! with PKCE for browsers. The master is the provider's client in both, so the client secret never
//! leaves it. A login ends in a session in the access table.

use std::time::Duration;

use allotment_client::channel::innermost;
use allotment_proto::allot::{AuditRecord, IssuerRecord, LoginRequest, LoginStep, TrustIssuer};
use allotment_security::PrincipalKind;
use allotment_security::authority::AuthorityError;
use allotment_security::authority::random_hex;
use bytes::Bytes;
use oauth2::basic::{
    BasicErrorResponse, BasicRevocationErrorResponse, BasicTokenIntrospectionResponse,
    BasicTokenType,
};
use oauth2::{
    AuthUrl, AuthorizationCode, ClientId, ClientSecret, CsrfToken, DeviceAuthorizationUrl,
    EndpointMaybeSet, EndpointNotSet, EndpointSet, ExtraTokenFields, PkceCodeChallenge,
    PkceCodeVerifier, RedirectUrl, Scope, StandardDeviceAuthorizationResponse,
    StandardRevocableToken, StandardTokenResponse, TokenUrl,
};
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::super::clock::now;
use super::AccessService;
use super::cert_renewal::ClusterKeyError;
use super::failed_precondition;
use super::gate::denied;
use super::providers::{ProviderHttpClient, ProviderRequestError};
use crate::access::jwt::{self, OidcTokenPurpose};
use crate::access::oidc::SESSION;

/// Logins need no credentials, and each one makes requests to the provider.
static PENDING: Semaphore = Semaphore::const_new(100);
/// How long a user has to complete a login.
pub(super) const LOGIN_TIMEOUT: Duration = Duration::from_secs(600);

/// Why an OpenID provider cannot be added.
#[derive(Debug, thiserror::Error)]
pub(super) enum TrustProviderError {
    #[error("{cause}; check the URL and --ca-file, or give the keys with --keys")]
    FetchKeys { cause: ProviderRequestError },
    #[error(transparent)]
    Client(#[from] ProviderRequestError),
    #[error(transparent)]
    Key(#[from] ClusterKeyError),
    #[error(transparent)]
    Seal(#[from] AuthorityError),
}

#[derive(Debug, Clone, Deserialize, Serialize)]
struct IdToken {
    id_token: Option<String>,
}

impl ExtraTokenFields for IdToken {}

type OidcTokenResponse = StandardTokenResponse<IdToken, BasicTokenType>;
type OidcClient = oauth2::Client<
    BasicErrorResponse,
    OidcTokenResponse,
    BasicTokenIntrospectionResponse,
    StandardRevocableToken,
    BasicRevocationErrorResponse,
    EndpointMaybeSet,
    EndpointMaybeSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointSet,
>;

/// The login state that a browser stores between the redirect to the provider and the callback.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct BrowserLoginAttempt {
    issuer: String,
    /// Also the nonce.
    pub(super) state: String,
    verifier: String,
    redirect: String,
}

struct LoginProvider {
    record: IssuerRecord,
    client: OidcClient,
    http: ProviderHttpClient,
    _permit: tokio::sync::SemaphorePermit<'static>,
}

impl LoginProvider {
    fn scopes(&self) -> Vec<Scope> {
        let configured = jwt::options(&self.record).scopes.iter().map(String::as_str);
        let names = std::iter::once("openid").chain(configured.filter(|scope| *scope != "openid"));
        names.map(|scope| Scope::new(scope.to_owned())).collect()
    }
}

/// The values that a browser's login has and a CLI login does not.
#[derive(Clone, Copy)]
struct BrowserSessionSecrets<'a> {
    /// The nonce that the ID token must contain.
    nonce: &'a str,
    /// The cookie of the new session.
    cookie: &'a str,
}

fn login_error(error: &(dyn std::error::Error + 'static)) -> Status {
    Status::failed_precondition(format!(
        "the login at the OpenID provider failed: {}; try again, or ask an administrator to check \
         the cluster's client there",
        innermost(error)
    ))
}

fn sealed_name(issuer: &str) -> String {
    format!("oidc/{issuer}")
}

fn random(bytes: usize) -> Result<String, Status> {
    random_hex(bytes).map_err(|error| Status::internal(error.to_string()))
}

impl AccessService {
    /// Fetches the keys of a provider that is to be trusted, and seals its client secret.
    pub(super) async fn prepare_trust(
        &self,
        trust: &mut TrustIssuer,
    ) -> Result<Option<Bytes>, TrustProviderError> {
        let options = trust.options.get_or_insert_default();
        options.discovery = Some(trust.keys.is_empty());
        if options.discovery() {
            let keys = ProviderHttpClient::new(options)?.keys(&trust.issuer).await;
            trust.keys = keys.map_err(|cause| TrustProviderError::FetchKeys { cause })?;
        }
        let Some(secret) = trust.client_secret.take() else {
            return Ok(None);
        };
        let seal = self.seal_for_writing().await?;
        let sealed = seal.close(&sealed_name(&trust.issuer), secret.as_bytes());
        Ok(Some(sealed?.into()))
    }

    /// The provider to log in with. It must be named if several allow logins.
    fn login_issuer(&self, named: Option<&str>) -> Result<IssuerRecord, Status> {
        let published = self.security.published();
        let issuers = published.access.issuers().iter();
        let issuers: Vec<_> = issuers
            .filter(|i| jwt::options(i).client_id.is_some())
            .collect();
        let found = match (named, issuers.as_slice()) {
            (None, [issuer]) => Some(issuer),
            _ => issuers.iter().find(|issuer| Some(&*issuer.issuer) == named),
        };
        found.map(|found| (*found).clone()).ok_or_else(|| {
            let names: Vec<&str> = issuers.iter().map(|issuer| &*issuer.issuer).collect();
            Status::failed_precondition(if names.is_empty() {
                "this cluster has no OpenID provider for logins; an administrator can add one with \
                 `allot user trust URL --client-id ID`"
                    .to_owned()
            } else {
                format!("select a provider with --issuer: {}", names.join(", "))
            })
        })
    }

    async fn provider(&self, named: Option<&str>) -> Result<LoginProvider, Status> {
        self.core.ensure_leader()?;
        let record = self.login_issuer(named)?;
        let permit = PENDING.try_acquire().map_err(|_| {
            Status::resource_exhausted("too many logins are in progress; try again in a minute")
        })?;
        let options = jwt::options(&record);
        let http = ProviderHttpClient::new(options).map_err(failed_precondition)?;
        let discovery = http.discover(&record.issuer).await;
        let discovery = discovery.map_err(failed_precondition)?;
        let token = TokenUrl::new(discovery.token_endpoint.unwrap_or_default());
        let browser = discovery.authorization_endpoint.map(AuthUrl::new);
        let device = (discovery.device_authorization_endpoint).map(DeviceAuthorizationUrl::new);
        let mut client = oauth2::Client::new(ClientId::new(options.client_id().to_owned()))
            .set_token_uri(token.map_err(|error| login_error(&error))?)
            .set_auth_uri_option(browser.and_then(Result::ok))
            .set_device_authorization_url_option(device.and_then(Result::ok));
        if let Some(sealed) = &record.client_secret {
            let seal = self.keys.seal().map_err(failed_precondition)?;
            let secret = seal.open(&sealed_name(&record.issuer), sealed);
            let secret = secret.ok_or_else(|| {
                Status::failed_precondition(
                    "the client secret cannot be decrypted; run `allot user trust` again",
                )
            })?;
            let secret = String::from_utf8_lossy(&secret).into_owned();
            client = client.set_client_secret(ClientSecret::new(secret));
        }
        Ok(LoginProvider {
            record,
            client,
            http,
            _permit: permit,
        })
    }

    /// Validates the ID token and starts a session. Returns its id, user and expiry time.
    async fn start_session(
        &self,
        (issuer, tokens): (&IssuerRecord, &OidcTokenResponse),
        browser: Option<BrowserSessionSecrets<'_>>,
        from: &str,
    ) -> Result<(String, String, u64), Status> {
        let nonce = browser.map(|secrets| secrets.nonce);
        let cookie = browser.map(|secrets| secrets.cookie);
        let token = tokens.extra_fields().id_token.as_deref().ok_or_else(|| {
            Status::failed_precondition(
                "the provider returned no ID token; allow the scope `openid` for the cluster's client",
            )
        })?;
        let providers = &self.security.providers;
        let claims = providers
            .validate(token, issuer, OidcTokenPurpose::Login(nonce))
            .await;
        let claims = claims.map_err(|error| Status::unauthenticated(error.to_string()))?;
        let id = random(8)?;
        let started = self.core.update(|access| {
            let started = access.start_session((issuer, &claims), (&id, cookie), now());
            Ok((started.map_err(denied)?, true))
        });
        let started = started.await;
        let outcome = started
            .as_ref()
            .err()
            .map(allotment_client::audit::of_status);
        self.security.audit.write(AuditRecord {
            who: format!("user {}", claims.name),
            from: from.to_owned(),
            call: "Access/Login".to_owned(),
            object: format!("session at {}", issuer.issuer),
            outcome: outcome.unwrap_or_else(|| "ok".to_owned()),
            ..AuditRecord::default()
        });
        Ok((id, claims.name, started?))
    }

    /// The steps of a CLI login: the code to enter, and then a certificate for the session.
    pub(super) async fn device_login(
        &self,
        login_request: LoginRequest,
        from: String,
    ) -> Result<ReceiverStream<Result<LoginStep, Status>>, Status> {
        let provider = self.provider(login_request.issuer.as_deref()).await?;
        let request = provider.client.exchange_device_code().map_err(|_| {
            Status::failed_precondition(format!(
                "{} does not offer the device flow; enable it there, or log in with a token from \
                 `allot user add`",
                provider.record.issuer
            ))
        })?;
        let request = request.add_scopes(provider.scopes());
        let started = request.request_async(&provider.http).await;
        let started: StandardDeviceAuthorizationResponse = started.map_err(|e| login_error(&e))?;
        let complete = started.verification_uri_complete().map(|url| url.secret());
        let prompt = LoginStep {
            url: Some(
                complete
                    .unwrap_or_else(|| started.verification_uri())
                    .clone(),
            ),
            code: Some(started.user_code().secret().clone()),
            ..LoginStep::default()
        };
        let (steps, stream) = mpsc::channel(2);
        let _ = steps.try_send(Ok(prompt));
        let service = self.clone();
        let complete = async move {
            let timeout = Some(started.expires_in().min(LOGIN_TIMEOUT));
            let polling = provider.client.exchange_device_access_token(&started);
            let tokens = polling.request_async(&provider.http, tokio::time::sleep, timeout);
            let tokens = tokens.await.map_err(|error| login_error(&error))?;
            let session = service.start_session((&provider.record, &tokens), None, &from);
            let (id, name, ends_at) = session.await?;
            let subject = (PrincipalKind::User, format!("{SESSION}{id}"));
            let access = &service.security.published().access;
            Ok(LoginStep {
                enrolled: Some(service.sign(access, subject, &login_request.public_key, &[])?),
                name: Some(name),
                ends_at: Some(ends_at),
                ..LoginStep::default()
            })
        };
        tokio::spawn(async move {
            tokio::select! {
                step = complete => drop(steps.send(step).await),
                () = steps.closed() => {}
            }
        });
        Ok(ReceiverStream::new(stream))
    }

    /// Returns the provider's login URL, and the state that the browser must present at `redirect`.
    pub(super) async fn browser_login(
        &self,
        issuer: Option<&str>,
        redirect: String,
    ) -> Result<(String, BrowserLoginAttempt), Status> {
        let provider = self.provider(issuer).await?;
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let state = random(16)?;
        let redirect_url =
            RedirectUrl::new(redirect.clone()).map_err(|error| login_error(&error))?;
        let request = provider
            .client
            .authorize_url(|| CsrfToken::new(state.clone()));
        let (url, _) = request
            .map_err(|error| login_error(&error))?
            .add_scopes(provider.scopes())
            .add_extra_param("nonce", &state)
            .set_pkce_challenge(challenge)
            .set_redirect_uri(std::borrow::Cow::Owned(redirect_url))
            .url();
        let attempt = BrowserLoginAttempt {
            issuer: provider.record.issuer.clone(),
            state,
            verifier: verifier.into_secret(),
            redirect,
        };
        Ok((url.into(), attempt))
    }

    /// Exchanges the code that a browser brought back for a session. Returns its cookie.
    pub(super) async fn finish_browser_login(
        &self,
        attempt: BrowserLoginAttempt,
        code: String,
        from: &str,
    ) -> Result<String, Status> {
        let provider = self.provider(Some(&attempt.issuer)).await?;
        let redirect_url =
            RedirectUrl::new(attempt.redirect).map_err(|error| login_error(&error))?;
        let tokens = provider
            .client
            .exchange_code(AuthorizationCode::new(code))
            .set_pkce_verifier(PkceCodeVerifier::new(attempt.verifier))
            .set_redirect_uri(std::borrow::Cow::Owned(redirect_url))
            .request_async(&provider.http);
        let tokens = tokens.await.map_err(|error| login_error(&error))?;
        let cookie = random(32)?;
        let secrets = BrowserSessionSecrets {
            nonce: &attempt.state,
            cookie: &cookie,
        };
        self.start_session((&provider.record, &tokens), Some(secrets), from)
            .await?;
        Ok(cookie)
    }
}
