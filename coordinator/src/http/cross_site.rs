//! Applies [`millrace_api::cross_site`] to every request of the API's port.

use std::sync::{Arc, Once};

use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::middleware::Next;
use axum::response::Response;
use millrace_api::adapters::Api;
use millrace_api::auth::requires_keys;
use millrace_api::cross_site::CrossSiteRules;
use millrace_api::key_file::KeyFile;
use millrace_control::types::SubmitError;

use super::Gateway;
use super::error::ApiError;
use crate::app::App;

pub(super) struct Guard {
    rules: CrossSiteRules,
    app: Arc<App>,
    keys: Option<KeyFile>,
    /// A browser hides a refusal from the page, so the log gets the first one.
    logged: Once,
}

pub(super) async fn check(State(guard): State<Arc<Guard>>, request: Request, next: Next) -> Response {
    match guard.admit(request.headers()) {
        Ok(()) => next.run(request).await,
        Err(error) => Api::of_path(request.uri().path()).error_response(error),
    }
}

impl Guard {
    pub(super) fn new(gateway: &Gateway, rules: CrossSiteRules) -> Arc<Self> {
        Arc::new(Self { rules, app: gateway.app.clone(), keys: gateway.keys.clone(), logged: Once::new() })
    }

    fn admit(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        if let Err(error) = self.rules.check_origin(headers) {
            self.logged.call_once(|| tracing::warn!(reason = error.message, "a browser's request was refused"));
            return Err(error);
        }

        let Err(error) = self.rules.check_keyless_host(headers) else { return Ok(()) };
        if requires_keys(self.app.cluster.read().policy(), self.keys.as_ref()) {
            return Ok(());
        }
        // A replica that is behind may not have applied `auth.required` yet, and the proxy asks another after a 503.
        self.app.dispatcher.fresh().map_err(|reason| SubmitError::NotReady(reason.into()))?;
        Err(error)
    }
}
