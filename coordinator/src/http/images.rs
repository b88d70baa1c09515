//! Takes the images out of a request before it is parsed as text, fetches those that are URLs, and checks that all decode.
//!
//! All work on their bytes runs in the tenant's turns, off the threads that carry tokens and Raft.

use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use millrace_api::adapters::Api;
use millrace_api::body::{self, BODY_BYTES_MAX};
use millrace_api::fields::Object;
use millrace_api::images::{self, Attachment, Description, Fetcher, IMAGES_BYTES_MAX, IMAGES_MAX, Place, Source};
use millrace_api::options::ApiArgs;
use millrace_checkpoint::vision::{ImageError, ImageHeader, check_image, file_digest};
use millrace_host::Shortage;
use millrace_types::identity::Owner;

use super::Gateway;
use super::error::ApiError;
use super::parsing::{Turns, Work};
use crate::dispatch::image_files::{ImageFile, TENANT_BYTES_MAX};
use crate::tenant::Client;

/// A body without its images, and those.
type Split = (Vec<u8>, Vec<Attachment>);

/// URLs of one request that are fetched at a time.
const FETCHES_MAX: usize = 4;

/// What the operator allows.
#[derive(Clone)]
pub(super) struct ImageRules {
    fetcher: Fetcher,
    images_max: usize,
}

impl ImageRules {
    pub(super) fn new(api: &ApiArgs) -> Self {
        Self { fetcher: Fetcher::new(&api.allowed_media_domains), images_max: api.limit_mm_per_prompt.unwrap_or(IMAGES_MAX) }
    }
}

/// The images of one request. Nodes can get their files for as long as a clone lives.
#[derive(Clone, Default)]
pub(super) struct Images(Vec<Image>);

#[derive(Clone)]
struct Image {
    description: Description,
    file: Arc<ImageFile>,
    decode_bytes: u64,
}

/// Whose request it is.
#[derive(Clone, Copy)]
pub(super) struct Asker<'a> {
    pub api: Api,
    pub caller: &'a Client,
    pub turns: &'a Arc<Turns>,
}

impl Gateway {
    /// Bytes that a body may have for images, beyond those of its text.
    pub(super) fn image_bytes_max(&self) -> usize {
        if self.checkpoints.all().iter().any(|files| files.checkpoint.vision() != Ok(None)) { IMAGES_BYTES_MAX } else { 0 }
    }

    /// Leaves `bytes` with only text, behind its first `resume_bytes`.
    pub(super) async fn take_images(&self, asker: Asker<'_>, bytes: &mut Bytes, resume_bytes: usize) -> Result<Images, ApiError> {
        let body = bytes.slice(resume_bytes.min(bytes.len())..);
        if self.image_bytes_max() == 0 || body.len() <= BODY_BYTES_MAX && !images::may_have_images(&body) {
            return Ok(Images::default());
        }
        let (gateway, api, caller, size) = (self.clone(), asker.api, asker.caller.clone(), body.len());
        let Some((text, attachments)) = asker.turns.run(Work::Files(size), move || gateway.split(api, &caller, &body)).await??
        else {
            return Ok(Images::default());
        };
        *bytes = [&bytes[..resume_bytes], &text].concat().into();
        let mut held = stream::iter(attachments).map(|image| self.hold(asker, image)).buffered(FETCHES_MAX).boxed();
        let (mut images, mut total_bytes) = (Vec::new(), 0);
        while let Some(image) = held.try_next().await? {
            total_bytes += image.file.bytes.len();
            if total_bytes > IMAGES_BYTES_MAX {
                return Err(image
                    .description
                    .place
                    .error(format!("brings the request's images over the limit of {IMAGES_BYTES_MAX} bytes")));
            }
            images.push(image);
        }
        Ok(Images(images))
    }

    /// The body without its images, and those. `None` if it has none, or if its model is one for text, whose adapter handles them.
    fn split(&self, api: Api, caller: &Client, bytes: &[u8]) -> Result<Option<Split>, ApiError> {
        let mut body = self.parse(bytes)?;
        let files = self.named_or_first(caller, &body)?;
        let vision = files.checkpoint.vision();
        if vision.is_err() {
            images::clear_tool_results(api, &mut body);
        }
        let mut attachments = if vision == Ok(None) { Vec::new() } else { images::take(api, &mut body, self.images.images_max)? };
        let pixels_max = self.app.dispatcher.gateway().image_pixels_max(&files.served);
        for attachment in &mut attachments {
            attachment.place.pixels_max = pixels_max;
        }
        let Some(first) = attachments.first() else {
            return if bytes.len() > BODY_BYTES_MAX { Err(body::too_large(BODY_BYTES_MAX)) } else { Ok(None) };
        };
        vision.map_err(|reason| first.place.error(format!("cannot be used: the model is served for text only ({reason})")))?;
        let text = serde_json::to_vec(&body).expect("JSON values can be written");
        if text.len() > BODY_BYTES_MAX { Err(body::too_large(BODY_BYTES_MAX)) } else { Ok(Some((text, attachments))) }
    }

    async fn hold(&self, asker: Asker<'_>, image: Attachment) -> Result<Image, ApiError> {
        let Attachment { place, source, .. } = image;
        let memory = Arc::new(asker.turns.hold());
        let bytes = match source {
            Source::File(bytes) => memory.grow(bytes.len()).map(|()| bytes).map_err(|shortage| no_memory(&place, shortage))?,
            Source::Url(url) => {
                let _turn = asker.turns.fetch().await;
                let fetched = self.images.fetcher.within(memory.clone()).get(&url).await;
                memory.granted().map_err(|shortage| no_memory(&place, shortage))?;
                fetched.map_err(|problem| place.error(problem))?
            }
        };
        let (files, tenant, size) = (self.app.dispatcher.image_files().clone(), asker.caller.tenant.clone(), bytes.len());
        let read = move || {
            let ImageHeader { size, decode_bytes, .. } = ImageHeader::read(&bytes).map_err(|problem| unusable(&place, problem))?;
            let file = files.hold(&tenant, file_digest(&tenant, &bytes), bytes, memory).ok_or_else(|| too_many_held(&place))?;
            Ok(Image { description: Description::new(place, (file.digest, &file.bytes), size), file, decode_bytes })
        };
        asker.turns.run(Work::Files(size), read).await?
    }
}

impl Images {
    /// See [`images::describe`].
    pub(super) fn describe(&self, body: &mut Object) {
        images::describe(body, &self.0.iter().map(|image| image.description.clone()).collect::<Vec<_>>());
    }

    pub(super) fn file_bytes(&self) -> usize {
        self.0.iter().map(|image| image.file.bytes.len()).sum()
    }

    /// Decodes each image that this gateway has not decoded before for `owner`.
    pub(super) async fn check(&self, owner: Owner, turns: &Arc<Turns>) -> Result<(), ApiError> {
        for Image { description: Description { place, .. }, file, decode_bytes } in &self.0 {
            if !file.is_known_sound(owner) {
                let file = file.clone();
                let checked =
                    turns.run_or_refuse(Work::Image(*decode_bytes), move |memory| memory.map(|()| check_image(&file.bytes)));
                checked.await?.map_err(|shortage| no_memory(place, shortage))?.map_err(|problem| unusable(place, problem))?;
            }
            file.note_sound(owner);
        }
        Ok(())
    }

    /// Keeps the files until a streamed response ends: a request that migrates may need them again.
    pub(super) fn keep_for(self, response: Response) -> Response {
        if self.0.is_empty() || response.body().size_hint().exact().is_some() {
            return response;
        }
        response.map(|body| Body::from_stream(body.into_data_stream().inspect(move |_| _ = self.0.len())))
    }
}

fn no_memory(place: &Place, shortage: Shortage) -> ApiError {
    place.no_memory(format!("does not fit on the gateway: {shortage}"), shortage.is_final)
}

fn unusable(place: &Place, problem: ImageError) -> ApiError {
    if problem == ImageError::Memory { place.no_memory(problem, false) } else { place.error(problem) }
}

fn too_many_held(place: &Place) -> ApiError {
    let error = place.error(format!("does not fit: the tenant's running requests hold up to {TENANT_BYTES_MAX} bytes of images"));
    ApiError { status: StatusCode::TOO_MANY_REQUESTS, code: "rate_limit_exceeded", retry_after_s: Some(1), ..error }
}
