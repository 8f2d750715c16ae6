//! The I/O around a [`Framework`]: its routes, and how its effects are performed.

use std::sync::Arc;

use axum::response::{IntoResponse as _, Response};
use axum::{Json, Router};
use http::request::Parts;
use serde_json::json;
use tokio::task::JoinSet;

use super::driver::Context;
use super::explanation::{Explanation, Query};
use super::failure::Failure;
use super::framework::{Framework, InputOf};
use super::handle::Handle;
use super::metrics::Metric;
use super::process::{Leader, Process};
use super::replication::ReplicatedDirectory;
use super::routes::{Access, Routes, Scope};
use super::storage::Storage;
use crate::security::{AuthContext, Right};
use crate::{Scheduler, Task};

/// A framework's edge. One value lives as long as the process.
pub trait Service: Sized + Send + Sync + 'static {
    /// The pure core.
    type Framework: Framework;
    /// Its durable state.
    type Storage: Storage<
            Record = <Self::Framework as Framework>::Record,
            Stored = <Self::Framework as Framework>::Stored,
        >;
    /// The state that [`Self::perform`] needs during one term of leadership.
    type Edge: Send;
    /// The state that request handlers need during one term. See [`Leader::state`].
    type State: Send + Sync + 'static;

    /// The prefix of its metrics, and its name in traces and errors.
    const NAME: &'static str;
    /// The framework's labels, such as [`allotment_proto::network::DRAIN`].
    const LABELS: &'static [(&'static str, &'static str)] = &[];
    /// The name of the unit that users submit, for the names of spans.
    const TRACED: &'static str = "work";
    /// The permission needed for `/v1/why`.
    const WHY: Access = Access::Role(Right::View);
    /// The process that serves `/metrics`.
    const METRICS: Scope = Scope::Process;
    /// The header in which standbys detect forwarding loops.
    const VIA: &'static str = "allot-via";
    /// The largest request body that a standby forwards: by default, one gRPC message.
    const BODY_LEN_MAX: usize = allotment_proto::MESSAGE_LEN_MAX + 5;
    /// Whether clients may authenticate with an access key and AWS Signature Version 4.
    ///
    /// On the leader's routes the runtime then reads a signed request's body, up to
    /// [`Self::BODY_LEN_MAX`], and the key's owner is the caller. Handlers of [`Access::Public`] and
    /// [`Access::Token`] routes call [`Process::verify_signature`] themselves.
    const SIGV4: bool = false;
    /// Whether handlers can use [`allotment_security::http::spelled_header_names`].
    const KEEPS_HEADER_CASE: bool = false;

    /// Declares the routes.
    fn routes(routes: Routes<Self>) -> Routes<Self>;

    /// Runs on leaders and standbys until the process stops, for example to serve `router` on
    /// further ports.
    fn run_in_background(
        _process: Arc<Process<Self>>,
        _router: Router,
    ) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// The data directory that the runtime replicates, if there is one.
    fn directory(&self) -> Option<&ReplicatedDirectory> {
        None
    }

    /// Prepares a term of leadership, after the storage is opened and before the core is loaded.
    #[expect(clippy::type_complexity, reason = "three associated types")]
    fn lead(
        &self,
        term: Term<'_, Self>,
    ) -> impl Future<
        Output = anyhow::Result<(
            <Self::Framework as Framework>::Settings,
            Self::Edge,
            Self::State,
        )>,
    > + Send;

    /// Performs one effect. The loop waits for it, so move slow work into [`Context::spawn`].
    fn perform(
        &self,
        edge: &mut Self::Edge,
        effect: <Self::Framework as Framework>::Effect,
        context: &mut Context<Self>,
    ) -> impl Future<Output = ()> + Send;

    /// Runs after the effects of a commit, to finish work that `perform` has collected.
    fn flush(&self, _edge: &mut Self::Edge) {}

    /// Notices that the core gets directly before `input`, such as extra data that the subscription
    /// keeps for an update.
    fn annotate(
        _input: &InputOf<Self::Framework>,
        _scheduler: &Scheduler,
    ) -> Vec<<Self::Framework as Framework>::Notice> {
        Vec::new()
    }

    /// Answers `/v1/why`. Override it to gather facts that the core lacks.
    fn explain(
        _process: &Process<Self>,
        leader: &Leader<Self>,
        query: Query,
    ) -> impl Future<Output = Result<Vec<Explanation>, Failure>> + Send {
        leader.handle.explain(query)
    }

    /// The framework's own metrics. `core` is absent on a process that does not lead.
    fn metrics(&self, _core: Option<&Self::Framework>) -> Vec<Metric> {
        Vec::new()
    }

    /// The submission that a task belongs to, as given to
    /// [`Traces::on_submitted`](super::traces::Traces::on_submitted).
    fn submission_of(_task: &Task) -> Option<String> {
        None
    }

    /// Replaces the caller's identity on the leader, for a framework that issues its own tokens.
    ///
    /// # Errors
    /// The token is invalid.
    fn authenticate(
        _process: &Process<Self>,
        _state: &Self::State,
        _request: &Parts,
        auth: AuthContext,
    ) -> Result<AuthContext, Failure> {
        Ok(auth)
    }

    /// Answers a request before routing and authentication, for quirks of a protocol.
    fn intercept(_request: &Parts) -> Option<Response> {
        None
    }

    /// Renders the runtime's HTTP errors in the format of the framework's API.
    fn render(failure: Failure) -> Response {
        (failure.status, Json(json!({ "message": failure.message }))).into_response()
    }
}

/// The start of a term of leadership.
pub struct Term<'a, S: Service> {
    /// The process that leads.
    pub process: &'a Process<S>,
    /// The handle to the core. Requests wait until it is loaded.
    pub handle: Handle<S::Framework>,
    /// The open storage.
    pub storage: &'a mut S::Storage,
    /// The storage's contents. Remove any entries that are not the core's.
    pub stored: &'a mut <S::Framework as Framework>::Stored,
    /// Background tasks, which are aborted when the term ends.
    pub tasks: &'a mut JoinSet<()>,
}

impl<S: Service> std::fmt::Debug for Term<'_, S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Term").finish_non_exhaustive()
    }
}
