//! Passes the upload of a file or a batch on as it comes. It is too large to keep, so it goes to one gateway, and its client retries.

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Method, Uri};
use axum::response::Response;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use millrace_api::adapters::Api;
use millrace_api::front::HEADER;

use super::{Front, nobody, order, pass};

const PATHS: [&str; 2] = ["/v1/files", "/v1/messages/batches"];

pub(crate) type UploadClient = Client<HttpConnector, Body>;

pub(crate) fn is_upload(request: &Parts) -> bool {
    request.method == Method::POST && PATHS.contains(&request.uri.path())
}

impl Front {
    /// `parts` has the headers for the gateway.
    pub(crate) async fn upload(&self, mut parts: Parts, body: Body) -> Response {
        let refuse = |path: &str, reasons: &[String]| Api::of_path(path).error_response(nobody(reasons));
        let path = parts.uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
        let mut gateways = order(self.gateways(), rand::random::<u16>().into());
        gateways.sort_by_cached_key(|gateway| self.0.health.preference(gateway));
        let Some(gateway) = gateways.first() else { return refuse(&path, &[]) };
        let Ok(uri) = format!("http://{}{path}", gateway.address).parse::<Uri>() else { return refuse(&path, &[]) };

        parts.headers.remove(HEADER);
        let mut request = hyper::Request::new(body);
        (*request.method_mut(), *request.uri_mut(), *request.headers_mut()) = (Method::POST, uri, parts.headers);
        match self.0.upload_client.request(request).await {
            Ok(response) => pass(response),
            Err(error) => refuse(&path, &[format!("{}: {}", gateway.name, self.connection_failed(gateway.address, error))]),
        }
    }
}
