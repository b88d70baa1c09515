//! Starts the choices of a request, or resumes those that another gateway began.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use millrace_api::adapters::{Accepted, Api, Head, Writer};
use millrace_api::generation::{CHOICE_BYTES, Generation, RUNNING_OPTION_BYTES_MAX};
use millrace_api::transcript::{Counts, Transcript};
use millrace_checkpoint::Checkpoint;
use millrace_control::types::{Admission, RequestSpec, SessionHold};
use millrace_types::message::Scores;

use super::answer::{Choice, Run};
use super::error::ApiError;
use super::metrics::Watch;
use super::pause::Pause;
use super::places::{PACING_MAX, Places};
use super::respond::{Count, Reply};
use super::stored::Keeper;
use crate::dispatch::Dispatcher;
use crate::journal::Call;
use crate::tenant::Client;
use millrace_api::front::{Given, Order, Resume};

/// Once the assignments of a request come to this many bytes, each waits for room on the links.
const UNPACED_BYTES_MAX: usize = 256 << 10;
/// The bytes of prompts and options of the choices that run at a time.
const RUNNING_BYTES_MAX: usize = 64 << 20;

/// A request that is about to run.
pub(super) struct Begin {
    pub(super) api: Api,
    generation: Generation,
    writer: Box<dyn Writer>,
    head: Head,
    /// A failover proxy carries the request and has chosen its id.
    carried: bool,
    resumed: bool,
    /// One for each choice: its transcript so far, and what the client has of it.
    parts: Vec<(Transcript, Given)>,
    pub(super) pause: Option<Box<Pause>>,
}

/// Whose request it is, and what comes with it beside its body.
pub(super) struct Context<'a> {
    pub client: &'a Client,
    pub ttft_max: Option<Duration>,
    pub session: u64,
    pub parent_session: u64,
    pub call: &'a Arc<Call>,
    pub count: Count,
    pub keeper: Option<Keeper>,
}

/// Takes what a front hands over off the beginning of `body`.
pub(super) fn resume(order: Option<Order>, body: &mut Bytes) -> Result<Option<Resume>, ApiError> {
    let length = order.map_or(0, |order| order.resume_bytes);
    if length == 0 {
        return Ok(None);
    }
    let malformed = |why: &dyn std::fmt::Display| ApiError::invalid(None, format!("what is to be resumed: {why}"));
    if length > body.len() {
        return Err(malformed(&"the body is too short"));
    }
    serde_json::from_slice(&body.split_to(length)).map(Some).map_err(|e| malformed(&e))
}

impl Begin {
    /// Replays the tokens that the client has through the transcripts and the writer. O(those tokens).
    pub(super) fn new(
        (checkpoint, model): (&Checkpoint, &str),
        (api, (mut generation, mut writer)): (Api, Accepted),
        order: Option<Order>,
        resume: Option<Resume>,
    ) -> Result<Self, ApiError> {
        if let Some(order) = order.filter(|_| !generation.seeded) {
            generation.sampling.seed = order.seed;
        }
        let resumed = resume.is_some();
        let mut given = resume.unwrap_or_default().choices;
        check(checkpoint.config.vocab_size, &generation, resumed, &given)?;
        given.resize_with(generation.choices(), Given::default);
        let (id, created) =
            order.map_or_else(|| (rand::random(), super::respond::unix_seconds()), |order| (order.id, order.created_s));
        let head = Head { id, created, model: model.to_owned() };
        let part = |(choice, given): (usize, Given)| {
            let mut transcript = Transcript::new(checkpoint, &generation, choice);
            transcript.prefilled(given.cached_tokens);
            for &token in &given.tokens {
                writer.token(&head, choice, transcript.token(token, Scores::default()));
            }
            (transcript, given)
        };
        let parts = given.into_iter().enumerate().map(part).collect();
        Ok(Self { api, generation, writer, head, carried: order.is_some(), resumed, parts, pause: None })
    }

    /// Requests, and the tokens that they cost a tenant who has `per_minute`: those of the prompts, and those that the client has already, as
    /// they are computed too. But never more than a minute has: an answer may have grown past that, and no gateway could take it.
    pub(super) fn size(&self, per_minute: u64) -> (u32, u64) {
        let prompt_tokens = self.generation.prompts.iter().map(Vec::len).sum::<usize>() as u64;
        let given_tokens = self.parts.iter().map(|(_, given)| given.tokens.len()).sum::<usize>() as u64;
        (self.parts.len() as u32, prompt_tokens.max(per_minute.min(prompt_tokens + given_tokens)))
    }

    /// The first sample of each prompt, for a trace. Another gateway has recorded a request that is resumed.
    pub(super) fn prompts(&self, client: &Client, session: u64) -> impl Iterator<Item = RequestSpec> {
        let generation = &self.generation;
        let firsts = (0..generation.choices()).step_by(generation.n).filter(|_| !self.resumed);
        firsts.map(move |choice| {
            let mut first = spec(generation, choice, client, Given::default());
            first.session = session;
            with_prompt(&first, generation, choice)
        })
    }

    /// The response object of the Responses API, before any output.
    pub(super) fn into_empty_response(mut self) -> serde_json::Value {
        let events = self.writer.keep_alive(&self.head, 0, Counts::default());
        events.first().map(|event| event.json()["response"].take()).unwrap_or_default()
    }

    pub(super) const fn is_flex(&self) -> bool {
        self.generation.extras.is_flex
    }

    /// The response whose prompt the client wants this one compared with.
    pub(super) const fn compared(&self) -> Option<u128> {
        self.generation.extras.compared
    }

    /// About the memory that its choices keep while they run. Each has its prompt and options, and their copy in an assignment.
    pub(super) fn held_bytes(&self) -> usize {
        let Generation { prompts, n, .. } = &self.generation;
        let bytes: usize = prompts.iter().map(|prompt| size_of_val(prompt.as_slice()) + self.generation.option_bytes()).sum();
        let prompt_bytes = bytes - prompts.len() * self.generation.option_bytes();
        2 * (n * bytes).min(prompt_bytes + RUNNING_BYTES_MAX) + self.parts.len() * CHOICE_BYTES
    }

    /// Takes the grammar that [`millrace_api::generation::GrammarCheck`] has found in place of the request's own.
    pub(super) fn replace_grammar(&mut self, lark: String) {
        self.generation.extras.options.logits.grammar = Some(lark);
    }

    /// Submits what is not over yet. Choices beyond the request's [`Places`] start as others end.
    pub(super) async fn start(
        self,
        dispatcher: &Dispatcher,
        context: Context<'_>,
    ) -> Result<(Reply, Vec<(usize, Choice)>), ApiError> {
        let Self { api, generation, writer, mut head, carried, resumed, parts, pause } = self;
        let Context { client, ttft_max, session, parent_session, call, mut count, keeper } = context;
        call.set_options(generation.stream, generation.extras.compared);
        // The first token of what is resumed came long ago.
        let ttft_max = ttft_max.filter(|_| !resumed);
        let (mut open, mut total, mut beside) = (Vec::new(), Counts::default(), Vec::new());
        // Any other response takes the id of its first choice's request, by which the nodes log it.
        let mut answer = (carried || api.has_secret_ids()).then(|| api.request_number(head.id));
        let places = Places::new(dispatcher, running_choices_max(&generation));
        let (mut sent_bytes, paced_until) = (0, Instant::now() + PACING_MAX);
        let admission = (parts.len() > 1).then(Admission::default);
        let hold = SessionHold::default();
        let generation = Arc::new(generation);
        let mut is_full = false;

        for (index, (mut transcript, given)) in parts.into_iter().enumerate() {
            // A trainer's step may have a hundred thousand choices, and this thread carries other requests' tokens.
            tokio::task::coop::consume_budget().await;
            let first = index % generation.n == 0;
            if first {
                beside.clear();
            }
            let bill = count.bill.choice(generation.stream, first, given.tokens.len() as u32);
            if given.ended {
                total.add(transcript.end().counts, first);
                continue;
            }
            let mut running = Run::Over;
            if !transcript.is_over() {
                let tokens = generation.prompts[index / generation.n].len() + given.tokens.len();
                sent_bytes += generation.option_bytes() + tokens * size_of::<u32>();
                let mut spec = spec(&generation, index, client, given);
                (spec.answer, spec.trace, spec.session) = (answer, call.trace.to_bytes(), session);
                spec.parent_session = parent_session;
                spec.admission.clone_from(&admission);
                spec.session_hold = (index == 0).then(|| hold.clone());

                if sent_bytes > UNPACED_BYTES_MAX && !is_full {
                    dispatcher.backlog().room(paced_until).await;
                }
                let at_once = || {
                    let mut spec = with_prompt(&spec, &generation, index);
                    spec.ttft_max = ttft_max;
                    spec.beside.clone_from(&beside);
                    spec
                };
                let submitted = if is_full { None } else { places.try_submit(at_once)? };
                let Some((request, place)) = submitted else {
                    is_full = true;
                    let generation = generation.clone();
                    let later = Box::new(move || with_prompt(&spec, &generation, index));
                    open.push((index, Run::Waiting(later, places.clone()), transcript, bill));
                    continue;
                };
                if answer.is_none() {
                    head.id = request.id.0;
                    answer = Some(head.id);
                }
                beside = request.nodes.clone();
                running = Run::Running { request, _place: place };
            }
            open.push((index, running, transcript, bill));
        }
        count.permit.spend();
        let watch = |bill| Watch::start(&count.meter, bill, generation.extras.is_flex);
        let choice = |(index, running, transcript, bill)| (index, Choice::new(running, transcript, watch(bill)));
        let open = open.into_iter().map(choice).collect();
        let Generation { n, stream, timings, .. } = *generation;
        let call = (timings || generation.extras.compared.is_some()).then(|| call.clone());
        Ok((
            Reply { api, head, writer, count, total, n, stream, timings, noted: carried, resumed, hold, keeper, call, pause },
            open,
        ))
    }
}

fn running_choices_max(generation: &Generation) -> usize {
    let prompt_bytes = generation.prompts.iter().map(|prompt| size_of_val(prompt.as_slice())).max().unwrap_or(1);
    let for_the_links = RUNNING_OPTION_BYTES_MAX.checked_div(generation.option_bytes()).unwrap_or(usize::MAX);
    RUNNING_BYTES_MAX.div_ceil(prompt_bytes + generation.option_bytes()).min(for_the_links.max(1))
}

/// Completes a choice's [`spec`]. A choice that waits has no copy of these large fields.
fn with_prompt(spec: &RequestSpec, generation: &Generation, choice: usize) -> RequestSpec {
    let mut spec = spec.clone();
    spec.tokens.clone_from(&generation.prompts[choice / generation.n]);
    spec.options.clone_from(&generation.extras.options);
    spec
}

/// What the body asks of one choice beside its prompt and options, and what the client has of it.
fn spec(generation: &Generation, choice: usize, client: &Client, given: Given) -> RequestSpec {
    let mut spec = client.request(Vec::new(), generation.sampling_of(choice));
    spec.priority = generation.extras.priority;
    spec.is_flex = generation.extras.is_flex;
    (spec.cache_salt, spec.timings, spec.sample) = (generation.cache_salt.clone(), generation.timings, choice % generation.n);
    (spec.delivered, spec.cached_tokens) = (given.tokens, given.cached_tokens);
    spec.outline.clone_from(&generation.extras.outline);
    spec.retained = Some(generation.extras.retained.clone());
    spec
}

/// A sender can only spoil its own answer; what is checked here is what the code behind relies on.
fn check(vocab: usize, generation: &Generation, resumed: bool, given: &[Given]) -> Result<(), ApiError> {
    let refuse = |why: &str| Err(ApiError::invalid(None, format!("what is to be resumed: {why}")));
    if resumed && !generation.stream {
        return refuse("only a stream can be");
    }
    if given.len() > generation.choices() {
        return refuse("more choices than prompts");
    }
    if given.iter().any(|given| given.tokens.len() > generation.sampling.max_new as usize) {
        return refuse("more tokens than were asked for");
    }
    if given.iter().flat_map(|given| &given.tokens).any(|token| *token as usize >= vocab) {
        return refuse("no token ids");
    }
    let cached = |(choice, given): (usize, &Given)| given.cached_tokens as usize > generation.prompts[choice / generation.n].len();
    if given.iter().enumerate().any(cached) {
        return refuse("more cached tokens than the prompt has");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use millrace_types::ids::TokenId;
    use serde_json::{Value, json};

    use super::*;
    use millrace_api::request::Rules;

    fn given(tokens: &[TokenId]) -> Given {
        Given { tokens: tokens.to_vec(), cached_tokens: 2, ended: false }
    }

    /// Two prompts of three and two tokens with answers of up to four, for a model of 300 tokens whose end token is 2.
    fn begun(more: Value, order: Option<Order>, choices: Option<Vec<Given>>) -> Result<Begin, String> {
        let checkpoint =
            Checkpoint::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/data/tiny-llama-gqa-tied")).unwrap();
        let rules = Rules { checkpoint: &checkpoint, model: "tiny", answer_max: 0, tokens_max: 1 << 20 };
        let mut body = json!({"prompt": [[7, 8, 9], [7, 8]], "max_tokens": 4, "stream": true}).as_object().unwrap().clone();
        body.extend(more.as_object().unwrap().clone());
        let accepted = Api::Completions.accept(&rules.into(), &body).unwrap();
        let resume = choices.map(|choices| Resume { choices });
        Begin::new((&checkpoint, "tiny"), (Api::Completions, accepted), order, resume).map_err(|error| error.message)
    }

    #[test]
    fn what_a_front_hands_over_is_taken_off_the_body() {
        let handed = serde_json::to_vec(&Resume { choices: vec![given(&[5, 6])] }).unwrap();
        let order = |bytes| Some(Order { resume_bytes: bytes, ..Order::default() });
        let mut body = Bytes::from([&handed[..], b"{}"].concat());
        assert_eq!(resume(None, &mut body).unwrap(), None);
        assert_eq!(resume(order(0), &mut body).unwrap(), None);
        let whole = body.clone();
        let taken = resume(order(handed.len()), &mut body).unwrap().unwrap();
        assert_eq!((taken.choices, &body[..]), (vec![given(&[5, 6])], &b"{}"[..]));
        for wrong in [handed.len() - 1, handed.len() + 1, whole.len() + 1] {
            let error = resume(order(wrong), &mut whole.clone()).unwrap_err();
            assert!(error.message.starts_with("what is to be resumed"), "{}", error.message);
        }
    }

    #[test]
    fn the_fronts_seed_counts_where_the_client_named_none() {
        let order = Some(Order { seed: 99, ..Order::default() });
        let seeds = |more| {
            let generation = begun(more, order, None).unwrap().generation;
            (0..generation.choices()).map(|choice| generation.sampling_of(choice).seed).collect::<Vec<_>>()
        };
        assert_eq!(seeds(json!({"n": 2})), [99, 100, 101, 102]);
        assert_eq!(seeds(json!({"n": 2, "seed": 5})), [5, 6, 5, 6]);
    }

    #[test]
    fn a_fresh_request_has_a_part_for_each_choice_and_pays_for_each_prompt_once() {
        let begin = begun(json!({"n": 3}), None, None).unwrap();
        assert_eq!((begin.size(100), begin.resumed), ((6, 5), false));
        assert!(begin.parts.iter().all(|(transcript, given)| !transcript.is_over() && *given == Given::default()));
    }

    #[test]
    fn what_is_resumed_costs_its_tokens_too_but_never_more_than_a_minute_has() {
        let begin = begun(json!({}), None, Some(vec![given(&[5, 6, 7])])).unwrap();
        assert_eq!([100, 6, 4].map(|per_minute| begin.size(per_minute).1), [8, 6, 5], "a prompt is never cheaper");
        assert_eq!(begin.parts[0].0.counts(), Counts { prompt: 3, cached: 2, output: 3, reasoning: 0 });
    }

    #[test]
    fn a_choice_that_has_all_its_tokens_is_over_and_one_behind_the_last_named_has_none() {
        let over = |tokens: &[TokenId]| {
            let begin = begun(json!({}), None, Some(vec![given(tokens)])).unwrap();
            assert!(begin.resumed && !begin.parts[1].0.is_over() && begin.parts[1].1 == Given::default());
            begin.parts[0].0.is_over()
        };
        assert!(!over(&[]) && !over(&[5, 6, 7]));
        assert!(over(&[5, 6, 7, 8]), "as many as were asked for");
        assert!(over(&[5, 2]), "it ended by itself");
    }

    #[test]
    fn what_a_client_cannot_have_is_refused() {
        let refused = |more: Value, choices: Vec<Given>, word: &str| {
            let reason = begun(more, None, Some(choices)).err().expect("refused");
            assert!(reason.contains(word), "{word:?} not in {reason:?}");
        };
        refused(json!({"stream": false}), vec![], "only a stream");
        refused(json!({}), vec![Given::default(); 3], "more choices");
        refused(json!({}), vec![given(&[5; 5])], "more tokens");
        refused(json!({}), vec![given(&[300])], "no token ids");
        refused(json!({}), vec![Given { cached_tokens: 4, ..Given::default() }], "more cached tokens");
        begun(json!({}), None, Some(vec![Given { cached_tokens: 3, ..Given::default() }])).expect("all of it was cached");
    }
}
