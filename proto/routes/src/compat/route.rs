//! The methods of the released [`Route`], whose timeout is an entry of `task_ports`.

use std::time::Duration;

use super::twin::transcode;
use crate::internal::{timeout_entry, wire as current};
use crate::route::RouteError;
use crate::wire::{Route, RouteView, ServiceDefinition};

impl Route {
    /// A route for all paths of a host, over HTTP and HTTPS. It has no target yet.
    pub fn for_host(host: String) -> Self {
        transcode(&current::Route::for_host(host))
    }

    /// A route for `HOST[/PATH]`, as users write it. It has no target yet.
    ///
    /// # Errors
    /// The host or the path is invalid.
    pub fn for_address(text: &str) -> Result<Self, RouteError> {
        Ok(transcode(&current::Route::for_address(text)?))
    }

    /// Its name in metrics and messages: `HOST[/PATH]` or `:PORT`.
    pub fn name(&self) -> String {
        self.to_current().name()
    }

    /// How long its backends may take to start a response, instead of the ingress' setting.
    pub fn response_timeout(&self) -> Option<Duration> {
        self.to_current().response_timeout()
    }

    /// Sets [`Self::response_timeout`], rounded up to seconds and limited to
    /// [`TIMEOUT_MAX`](crate::route::TIMEOUT_MAX).
    pub fn set_response_timeout(&mut self, timeout: Duration) {
        let mut route = current::Route::default();
        route.set_response_timeout(timeout);
        (self.task_ports).insert(
            timeout_entry::KEY.to_owned(),
            route.response_timeout_seconds,
        );
    }

    /// Checks everything that does not depend on other routes.
    ///
    /// # Errors
    /// The first invalid field.
    pub fn validate(&self, definition: &ServiceDefinition) -> Result<(), RouteError> {
        // The timeout stays an entry here, because the released method limits it like a port.
        transcode::<current::Route>(self).validate(&transcode(definition))
    }

    /// The view of its own fields.
    pub fn view(&self) -> RouteView {
        self.to_current().view()
    }

    pub(super) fn to_current(&self) -> current::Route {
        timeout_entry::incoming(transcode(self))
    }
}
