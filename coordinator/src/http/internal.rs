//! Requests that a gateway sends to itself, for jobs and for summaries. They take the path of any other, without a connection.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use millrace_api::adapters::{Api, ScoreRoute};
use millrace_api::batch::Reply;

use super::parsing::Turns;
use super::{Gateway, embeddings, scores};
use crate::tenant::Client;

impl Gateway {
    pub(super) fn turns(&self, caller: &Client) -> Arc<Turns> {
        if self.acting.is_some() { self.parsing.of_jobs(&caller.tenant) } else { self.parsing.of(&caller.tenant) }
    }

    /// `route` is the path below `/v1/`, and one that a batch may name.
    pub(super) fn post(&self, route: &str, headers: HeaderMap, body: Bytes) -> BoxFuture<'static, Response> {
        let (gateway, body) = (self.clone(), Body::from(body));
        match route {
            "embeddings" => embeddings::create(State(gateway), headers, body).boxed(),
            "rerank" => scores::create(gateway, ScoreRoute::Rerank, headers, body).boxed(),
            "score" => scores::create(gateway, ScoreRoute::Score, headers, body).boxed(),
            _ => gateway.create(Api::of_path(&format!("/v1/{route}")), headers, body).boxed(),
        }
    }

    pub(super) async fn reply(&self, route: &str, headers: HeaderMap, body: Bytes) -> Result<Reply, String> {
        whole(self.post(route, headers, body).await).await
    }
}

pub(super) async fn whole(response: Response) -> Result<Reply, String> {
    let (parts, body) = response.into_parts();
    let body = axum::body::to_bytes(body, usize::MAX).await.map_err(|error| error.to_string())?;
    Ok(Reply { status: parts.status.as_u16(), headers: parts.headers, body })
}
