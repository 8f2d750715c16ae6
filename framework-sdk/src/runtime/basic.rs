//! A ready-made [`Service`] for a framework that only talks to the master and its clients.

use std::marker::PhantomData;

use super::driver::Context;
use super::framework::{Framework, RequestId};
use super::routes::Routes;
use super::service::{Service, Term};
use super::storage::{Entries, KeyValue, Replicated};
use crate::{Call, Extras};

/// The effects that [`Basic`] performs.
#[derive(Debug, Clone, PartialEq)]
pub enum Action<Response> {
    /// Sends a call to the master.
    Call(Call, Extras),
    /// Answers a request.
    Respond(RequestId, Response),
}

impl<Response> From<Call> for Action<Response> {
    fn from(call: Call) -> Self {
        Self::Call(call, Extras::default())
    }
}

/// The HTTP API of a framework that [`Basic`] serves.
pub trait Api:
    Framework<
        Settings = (),
        Stored = Entries,
        Record = KeyValue,
        Effect = Action<<Self as Framework>::Response>,
    >
{
    /// See [`Service::NAME`].
    const NAME: &'static str;

    /// Declares the routes.
    fn routes(routes: Routes<Basic<Self>>) -> Routes<Basic<Self>>;
}

/// Serves `F`, with its state in the masters' store.
#[derive(Debug)]
pub struct Basic<F>(PhantomData<fn(F)>);

impl<F> Default for Basic<F> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<F: Api> Service for Basic<F> {
    type Framework = F;
    type Storage = Replicated;
    type Edge = ();
    type State = ();

    const NAME: &'static str = F::NAME;

    fn routes(routes: Routes<Self>) -> Routes<Self> {
        F::routes(routes)
    }

    async fn lead(&self, _: Term<'_, Self>) -> anyhow::Result<((), (), ())> {
        Ok(((), (), ()))
    }

    async fn perform(&self, (): &mut (), action: F::Effect, context: &mut Context<Self>) {
        match action {
            Action::Call(call, extras) => context.call_with(call, extras),
            Action::Respond(id, response) => context.respond(id, response),
        }
    }
}
