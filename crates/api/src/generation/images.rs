//! Gives the images of a chat their tokens: each mark in the rendered prompt becomes the model's text for that image, and each
//! image token in that text becomes the span of one tile.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::vision::{ImageLayout, Processor, Vision, split_at_image};
use millrace_types::ids::TokenId;
use millrace_types::message::{PromptImage, PromptImages};
use serde_json::json;

use super::prompt::COUNTED_TOKENS_MAX;
use crate::error::ApiError;
use crate::fields::Fields;
use crate::images::{Description, described};

/// Pixels of an image with `detail: "low"`, as in OpenAI's API.
const LOW_DETAIL_PIXELS_MAX: u64 = 512 * 512;

/// The images of a request that has some.
pub(super) struct Images<'a> {
    vision: &'a Vision,
    /// By the index in their marks.
    list: BTreeMap<usize, (Description, ImageLayout)>,
    salt: &'a str,
}

/// A prompt whose marks are replaced.
pub(super) struct Written<'a> {
    pub text: Cow<'a, str>,
    /// For each image token in it, its image. Where chats may make control tokens, one that a user has typed has none.
    owners: Vec<Option<usize>>,
}

impl<'a> Images<'a> {
    /// The request's images but for the `dropped` ones.
    pub(super) fn read(
        checkpoint: &'a Checkpoint,
        fields: Fields<'a>,
        dropped: &BTreeSet<usize>,
    ) -> Result<Option<Self>, ApiError> {
        let Some(mut images) = Self::all(checkpoint, fields)? else { return Ok(None) };
        images.list.retain(|index, _| !dropped.contains(index));
        check_tokens(images.list.values().map(|(_, layout)| tokens_of(layout)).sum(), checkpoint.config.max_positions)?;
        Ok((!images.list.is_empty()).then_some(images))
    }

    pub(super) fn tokens_of_each(checkpoint: &'a Checkpoint, fields: Fields<'a>) -> Result<Vec<usize>, ApiError> {
        let Some(images) = Self::all(checkpoint, fields)? else { return Ok(Vec::new()) };
        Ok(images.list.values().map(|(_, layout)| tokens_of(layout)).collect())
    }

    fn all(checkpoint: &'a Checkpoint, fields: Fields<'a>) -> Result<Option<Self>, ApiError> {
        let described = described(fields)?;
        let Some(first) = described.first() else { return Ok(None) };
        let Ok(Some(vision)) = checkpoint.vision() else { return Err(first.place.error("is not taken by this model")) };
        if let Some(name) = ["truncate_prompt_tokens", "prompt_logprobs"].into_iter().find(|name| fields.get(name).is_some()) {
            return Err(fields.unsupported(name, "together with images"));
        }
        let default = checkpoint.request_defaults.processor.unwrap_or(vision.processor);
        // A request that asks for more itself is refused by the nodes.
        let default = first.place.pixels_max.map_or(default, |pixels| with_pixels_max(default, pixels));
        let processor = match fields.object("mm_processor_kwargs")? {
            Some(own) => default.within(vision.processor, own.all()).map_err(|why| fields.invalid("mm_processor_kwargs", why))?,
            None => default,
        };
        check_media_io(fields)?;
        let lay_out = |(index, image): (usize, Description)| {
            let processor = if image.place.is_low_detail { with_low_detail(processor) } else { processor };
            if let Some([width, height]) = vision.downsized(processor, image.size).filter(|_| image.place.keeps_size) {
                let [own_width, own_height] = image.size;
                let problem = format!("is {own_width}x{own_height}, and oversized_image is error; at most {width}x{height} fits");
                return Err(image.place.error(problem));
            }
            let layout = vision.layout(processor, image.size).map_err(|problem| image.place.error(problem))?;
            Ok((index, (image, layout)))
        };
        let list = described.into_iter().enumerate().map(lay_out).collect::<Result<_, _>>()?;
        Ok(Some(Self { vision, list, salt: fields.string("cache_salt")?.unwrap_or_default() }))
    }

    /// Replaces each mark, with the placeholder that the template has written before it.
    pub(super) fn write<'p>(images: Option<&Self>, mut prompt: &'p str) -> Written<'p> {
        let Some(Self { vision, list, .. }) = images else { return Written { text: prompt.into(), owners: Vec::new() } };
        let (mut text, mut owners, placeholder) = (String::new(), Vec::new(), vision.placeholder());
        let mut push = |piece: &str, owner: Option<usize>| {
            owners.extend(piece.matches(vision.token_text()).map(|_| owner));
            text.push_str(piece);
        };
        while let Some((before, index, rest)) = split_at_image(prompt) {
            push(before.strip_suffix(&placeholder).unwrap_or(before), None);
            if let Some((_, layout)) = list.get(&index) {
                push(&layout.text, Some(index));
            }
            prompt = rest;
        }
        push(prompt, None);
        Written { text: text.into(), owners }
    }

    /// Widens the image tokens among the `tokens` of `written` to their spans, and the lengths of `prefixes` with them.
    pub(super) fn expand(
        &self,
        written: &Written,
        tokens: &mut Vec<TokenId>,
        prefixes: &mut [&mut u32],
    ) -> Result<PromptImages, ApiError> {
        let token = self.vision.token;
        self.check(written, tokens.iter().filter(|id| **id == token).count())?;
        let (mut images, mut owners, mut last) = (PromptImages::default(), written.owners.iter(), None);
        images.positions = self.vision.positions;
        for id in std::mem::take(tokens) {
            let Some(index) = (id == token).then(|| *owners.next()?).flatten() else {
                tokens.push(id);
                continue;
            };
            if last.replace(index) != Some(index) {
                images.images.push(self.image(index));
            }
            let image = images.images.last_mut().expect("one was just added");
            let count = image.geometry.tile_tokens();
            let start = tokens.len() as u32;
            image.spans.push(start);
            tokens.extend(std::iter::repeat_n(id, count as usize));
            for length in prefixes.iter_mut().filter(|length| start < ***length) {
                **length += count - 1;
            }
        }
        Ok(images)
    }

    /// Each image must be in the prompt exactly once.
    fn check(&self, written: &Written, image_tokens: usize) -> Result<(), ApiError> {
        let mut counts = BTreeMap::<usize, usize>::new();
        for index in written.owners.iter().flatten() {
            *counts.entry(*index).or_default() += 1;
        }
        for (index, (image, layout)) in &self.list {
            let count = counts.get(index).copied().unwrap_or(0);
            if count == 0 {
                return Err(image.place.error("would be lost: the model's chat template leaves out that part of the chat"));
            }
            if count != layout.tiles || image_tokens != written.owners.len() {
                return Err(image.place.error("does not appear exactly once in the prompt that the chat template makes"));
            }
        }
        Ok(())
    }

    fn image(&self, index: usize) -> PromptImage {
        let (Description { file, file_bytes, .. }, ImageLayout { geometry, .. }) = &self.list[&index];
        PromptImage {
            digest: self.vision.digest(file, geometry, self.salt.as_bytes()),
            file: *file,
            file_bytes: *file_bytes,
            geometry: geometry.clone(),
            ..PromptImage::default()
        }
    }
}

/// One tile in place of several, or fewer pixels. A model that takes images of one size has nothing to lower.
fn with_low_detail(mut processor: Processor) -> Processor {
    if let Processor::Tiles { split, .. } = &mut processor {
        *split = false;
    }
    if let Processor::Area { min_pixels, max_pixels, .. } = &mut processor {
        *max_pixels = LOW_DETAIL_PIXELS_MAX.min(*max_pixels).max(*min_pixels);
    }
    processor
}

fn with_pixels_max(mut processor: Processor, pixels: u64) -> Processor {
    if let Processor::Area { min_pixels, max_pixels, .. } = &mut processor {
        *min_pixels = pixels.min(*min_pixels);
        *max_pixels = pixels.min(*max_pixels);
    }
    processor
}

fn tokens_of(layout: &ImageLayout) -> usize {
    layout.tiles * layout.geometry.tile_tokens() as usize
}

/// vLLM's options for loading media. Only their defaults are implemented, and those of other media have nothing to apply to.
fn check_media_io(fields: Fields) -> Result<(), ApiError> {
    let Some(media) = fields.object("media_io_kwargs")? else { return Ok(()) };
    let Some(image) = media.object("image")? else { return Ok(()) };
    let defaults = json!({"rgba_background_color": [255, 255, 255], "image_mode": "RGB"});
    let Some((name, _)) = image.all().iter().find(|(name, value)| !value.is_null() && defaults[name] != **value) else {
        return Ok(());
    };
    let other = defaults.get(name).map(|default| format!(" other than {default}")).unwrap_or_default();
    Err(fields.unsupported("media_io_kwargs", format!("image.{name:.40}{other}")))
}

/// A few bytes can ask for millions of image tokens, so those far beyond the context are refused before they are written.
fn check_tokens(tokens: usize, context: usize) -> Result<(), ApiError> {
    if tokens <= context.max(COUNTED_TOKENS_MAX) {
        return Ok(());
    }
    let message = format!("This model's maximum context length is {context} tokens; the images alone have {tokens}");
    Err(ApiError { code: "context_length_exceeded", ..ApiError::invalid("messages", message) })
}
