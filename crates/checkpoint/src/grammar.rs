//! Token masks for structured output, computed by llguidance from a grammar in its Lark dialect.
//!
//! A matcher's state is a function of its grammar and tokens alone, so replaying the tokens on another node restores it. For that reason
//! matchers share no lexer state, and work is bounded by llguidance's fuel and not by a clock. Special tokens match only where a grammar
//! names them, as `<[id]>` or `<name>`.

mod subject;

pub use self::subject::GrammarSubject;
use crate::TextCodec;
use llguidance::ParserFactory;
use llguidance::api::TopLevelGrammar;
use llguidance::toktrie::{TokEnv, TokRxInfo, TokTrie, TokenizerEnv};
use millrace_host::{Shortage, check_margin};
use serde_json::Value;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

/// Longest grammar, in bytes.
pub const GRAMMAR_BYTES_MAX: usize = 1 << 20;
/// Most properties of a JSON schema. llguidance's time grows with their square and takes no fuel, so the schemas of one grammar together
/// may cost as much as one of this size.
const SCHEMA_PROPERTIES_MAX: usize = 1500;
/// Earley items of one parser row. Before an object's first key there are four for each optional property.
const ROW_ITEMS_MAX: usize = 2000 + 4 * SCHEMA_PROPERTIES_MAX;
/// Earley items of one mask: 25 full rows, as in llguidance's defaults.
const MASK_ITEMS_MAX: usize = 25 * ROW_ITEMS_MAX;
/// Compiled grammars that are kept, the most recently used.
const CACHED_MAX: usize = 16;
/// Lexer states of one matcher, up to 2 KiB each. A string with `maxLength` takes about four for each character that is written.
const LEXER_STATES_MAX: usize = 250_000;
/// llguidance recurses once for each rule of a chain, so it compiles on a stack that the longest grammar cannot fill. Only the pages
/// that it touches take memory.
const COMPILE_STACK_BYTES: usize = 512 << 20;
/// A resource limit counts the whole stack, so under one it has a base and a part for each byte of the grammar.
const BASE_STACK_BYTES: usize = 32 << 20;
const STACK_BYTES_PER_BYTE: usize = 4 << 10;
/// Tokens that a matcher takes without a mask. Only a mask renews the lexer's fuel, which a long replay would otherwise use up.
const UNMASKED_TOKENS_MAX: u32 = 128;
/// Longest error message in bytes; llguidance quotes the grammar.
const MESSAGE_BYTES_MAX: usize = 600;

/// Why a grammar was refused, or cannot go on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GrammarError {
    /// The grammar is wrong or too expensive.
    #[error("{0}")]
    Refused(String),
    /// The process lacks memory at the moment.
    #[error("{0}")]
    Shortage(String),
}

impl From<Shortage> for GrammarError {
    fn from(shortage: Shortage) -> Self {
        Self::Shortage(shortage.to_string())
    }
}

impl GrammarError {
    /// Whether the same grammar may work later.
    #[must_use]
    pub const fn is_shortage(&self) -> bool {
        matches!(self, Self::Shortage(_))
    }

    fn new(error: impl std::fmt::Display) -> Self {
        let text = error.to_string();
        // llguidance asserts this limit.
        if text.contains("grammar.symbols.len()") || text.contains("CSymIdx out of range") {
            return Self::Refused(
                "the grammar has over 65524 symbols, which is the limit; an optional property takes about 7".into(),
            );
        }
        // After the cause come a backtrace, the parser's state, or numbered lines of the grammar.
        let is_extra = |line: &str| {
            line.starts_with('<') || line.split_once(" | ").is_some_and(|(left, _)| left.trim().parse::<u32>().is_ok())
        };
        let text = text.lines().take_while(|line| !is_extra(line)).collect::<Vec<_>>().join("\n");
        // A schema's place in the grammar that was made of it tells its author nothing.
        let text = &text[text.find("failed to compile JSON schema").unwrap_or(0)..];
        let is_work_limit = ["Too many items", "Current row has", "too many expressions", "too many states"];
        let cause = if is_work_limit.iter().any(|words| text.contains(words)) { "the grammar is too expensive: " } else { "" };
        Self::Refused(cause.to_owned() + text[..text.floor_char_boundary(MESSAGE_BYTES_MAX - cause.len())].trim_end())
    }
}

/// Compiles grammars for one model. Cheap to clone; clones share the token trie and the cache.
#[derive(Clone)]
pub struct Grammars(Arc<Shared>);

struct Shared {
    text: TextCodec,
    vocab_size: usize,
    ends: Arc<[u32]>,
    factory: OnceLock<Result<ParserFactory, GrammarError>>,
    /// Matchers before their first token, the most recently used last.
    cache: Mutex<VecDeque<(String, Arc<llguidance::Matcher>)>>,
}

impl Grammars {
    pub(crate) fn new(text: TextCodec, vocab_size: usize, ends: &[u32]) -> Self {
        let ends = ends.iter().copied().filter(|&id| (id as usize) < vocab_size).collect();
        Self(Arc::new(Shared { text, vocab_size, ends, factory: OnceLock::new(), cache: Mutex::default() }))
    }

    /// A matcher at the start of `lark`. Refuses a grammar that is malformed, too complex, or allows no first token. Blocks: the first
    /// call builds the token trie, and a grammar that is not cached takes milliseconds.
    pub fn compile(&self, lark: &str) -> Result<Matcher, GrammarError> {
        if lark.len() > GRAMMAR_BYTES_MAX {
            return Err(GrammarError::Refused(format!("the grammar has {} bytes, the limit is {GRAMMAR_BYTES_MAX}", lark.len())));
        }
        check_margin()?;
        let inner = match self.0.cached(lark) {
            Some(inner) => inner,
            None => self.0.compile_and_cache(lark)?,
        };
        let ends = Arc::clone(&self.0.ends);
        let mut matcher = Matcher {
            inner,
            ends,
            ended: false,
            unmasked_tokens: 0,
            subject: GrammarSubject::of(lark),
            captures_read: 0,
            has_optional_call: false,
        };
        matcher.read_captures();
        Ok(matcher)
    }

    /// As [`Self::compile`], but text that the grammar prescribes may be spelled in any tokens, not only in the tokenizer's own.
    pub fn compile_any_spelling(&self, lark: &str) -> Result<Matcher, GrammarError> {
        self.compile(&format!("{lark}\n%llguidance {{\"no_forcing\": true}}\n"))
    }

    /// Whether [`Self::compile`] would only have to copy it.
    #[must_use]
    pub fn is_cached(&self, lark: &str) -> bool {
        self.0.cache.lock().unwrap_or_else(PoisonError::into_inner).iter().any(|(source, _)| source == lark)
    }
}

impl Shared {
    fn cached(&self, lark: &str) -> Option<llguidance::Matcher> {
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        let place = cache.iter().position(|(source, _)| source == lark)?;
        let entry = cache.remove(place)?;
        let matcher = Arc::clone(&entry.1);
        cache.push_back(entry);
        // A large one takes milliseconds to copy, for which others must not wait.
        drop(cache);
        Some(matcher.deep_clone())
    }

    fn compile_and_cache(&self, lark: &str) -> Result<llguidance::Matcher, GrammarError> {
        check_schemas(lark)?;
        let factory = self.factory.get_or_init(|| self.build_factory()).as_ref().map_err(GrammarError::clone)?;
        let stack_bytes = match millrace_host::Limit::resource() {
            Some(_) => (BASE_STACK_BYTES + STACK_BYTES_PER_BYTE * lark.len()).min(COMPILE_STACK_BYTES),
            None => COMPILE_STACK_BYTES,
        };
        let matcher = std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name("grammar".into()).stack_size(stack_bytes);
            let thread = thread.spawn_scoped(scope, || start(factory, lark));
            let thread =
                thread.map_err(|error| GrammarError::Shortage(format!("not enough memory for the compiler's stack: {error}")))?;
            thread.join().map_err(|_| GrammarError::new("the grammar compiler failed"))?
        })?;
        let copy = matcher.deep_clone();
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        cache.retain(|(source, _)| source != lark);
        if cache.len() == CACHED_MAX {
            cache.pop_front();
        }
        cache.push_back((lark.to_owned(), Arc::new(matcher)));
        Ok(copy)
    }

    fn build_factory(&self) -> Result<ParserFactory, GrammarError> {
        let end = *self.ends.first().ok_or_else(|| GrammarError::new("the model has no end token, which a grammar needs"))?;
        let count = u32::try_from(self.vocab_size).map_err(GrammarError::new)?;
        let words: Vec<Vec<u8>> = (0..count).map(|id| self.word(id)).collect();
        let build = || {
            let trie = TokTrie::from(&TokRxInfo::new(count, end), &words).with_eos_tokens(&self.ends);
            let tokens: TokEnv = Arc::new(OwnTokens { trie, text: self.text.clone() });
            ParserFactory::new_simple(&tokens)
        };
        let mut factory = crate::text::guarded(build).map_err(GrammarError::new)?;
        let limits = factory.quiet().limits_mut();
        limits.max_lexer_states = LEXER_STATES_MAX;
        (limits.max_items_in_row, limits.step_max_items) = (ROW_ITEMS_MAX, MASK_ITEMS_MAX);
        limits.verbose_errors = false;
        Ok(factory)
    }

    /// A token as the trie has it. Empty ones are never allowed.
    fn word(&self, id: u32) -> Vec<u8> {
        let mut bytes = self.text.token_bytes(id);
        if self.text.is_special(id) || self.ends.contains(&id) {
            bytes.insert(0, TokTrie::SPECIAL_TOKEN_MARKER);
        } else if bytes.contains(&TokTrie::SPECIAL_TOKEN_MARKER) {
            bytes.clear();
        }
        bytes
    }
}

/// Makes llguidance force the tokenizer's own tokens for text that a grammar prescribes. The next turn's prompt then has the same ones.
struct OwnTokens {
    trie: TokTrie,
    text: TextCodec,
}

impl TokenizerEnv for OwnTokens {
    fn tok_trie(&self) -> &TokTrie {
        &self.trie
    }

    fn tokenize_bytes(&self, bytes: &[u8]) -> Vec<u32> {
        // A tokenizer may add a space, normalize, or read text as a special token.
        let spells = |ids: &Vec<u32>| ids.iter().flat_map(|id| self.trie.token(*id)).eq(bytes);
        let own = str::from_utf8(bytes).ok().and_then(|text| self.text.encode_plainly(text, false).ok());
        own.filter(spells).unwrap_or_else(|| self.trie.greedy_tokenize(bytes))
    }
}

fn check_schemas(lark: &str) -> Result<(), GrammarError> {
    let starts = lark.match_indices("%json").map(|(at, keyword)| lark[at + keyword.len()..].trim_start());
    let schemas = starts.filter(|rest| rest.starts_with('{'));
    let schemas = schemas.filter_map(|rest| serde_json::Deserializer::from_str(rest).into_iter::<Value>().next()?.ok());
    if schemas.map(|schema| properties(&schema).pow(2)).sum::<usize>() > SCHEMA_PROPERTIES_MAX.pow(2) {
        return Err(GrammarError::Refused(format!(
            "too many properties: one JSON schema may have {SCHEMA_PROPERTIES_MAX}, and several fewer each"
        )));
    }
    Ok(())
}

/// The properties that a schema names, at any depth.
fn properties(schema: &Value) -> usize {
    let declared = schema["properties"].as_object().map_or(0, serde_json::Map::len);
    let inner = schema.as_object().into_iter().flat_map(serde_json::Map::values).chain(schema.as_array().into_iter().flatten());
    declared.max(schema["required"].as_array().map_or(0, Vec::len)) + inner.map(properties).sum::<usize>()
}

fn start(factory: &ParserFactory, lark: &str) -> Result<llguidance::Matcher, GrammarError> {
    let parser =
        factory.create_parser(TopLevelGrammar::from_lark(lark.to_owned())).map_err(|e| GrammarError::new(format!("{e:#}")))?;
    let mut matcher = llguidance::Matcher::new(Ok(parser));
    matcher.compute_mask_or_eos().map_err(|error| match error.to_string() {
        cause if cause.starts_with("NoExtension") => GrammarError::new("no output satisfies the grammar"),
        cause => GrammarError::new(cause),
    })?;
    Ok(matcher)
}

/// The place of one sequence in its grammar. After an error it gives only errors.
pub struct Matcher {
    inner: llguidance::Matcher,
    ends: Arc<[u32]>,
    /// An end token was taken. Sequences that ignore it get only end tokens from then on.
    ended: bool,
    /// Tokens since the last mask.
    unmasked_tokens: u32,
    /// It is kept here because llguidance forgets its captures at an error.
    subject: GrammarSubject,
    captures_read: usize,
    /// A call of a tool that is not strict has begun.
    has_optional_call: bool,
}

impl Matcher {
    /// Takes the next token. Fails if the grammar does not allow it.
    pub fn advance(&mut self, token: u32) -> Result<(), GrammarError> {
        if self.unmasked_tokens == UNMASKED_TOKENS_MAX {
            self.allowed()?;
        }
        self.unmasked_tokens += 1;

        let taken = self.take(token);
        self.read_captures();
        // Another node may have left the grammar in an earlier call, and its tokens may break the grammar only now.
        if taken.is_err() && self.has_optional_call {
            self.subject = GrammarSubject::Optional;
        }
        taken
    }

    /// Sets the logits of forbidden tokens to minus infinity. End tokens are allowed exactly where the grammar may end.
    pub fn mask(&mut self, logits: &mut [f32]) -> Result<(), GrammarError> {
        self.allowed().map(|allowed| Self::apply(&allowed, logits))
    }

    /// The tokens that may come next: bit `t % 32` of word `t / 32` stands for token `t`.
    pub fn allowed(&mut self) -> Result<Arc<[u32]>, GrammarError> {
        self.unmasked_tokens = 0;
        let mut allowed = self.inner.compute_mask_or_eos().map_err(GrammarError::new)?;
        // A mask also takes the text that the grammar prescribes.
        self.read_captures();
        // The lexer has built states, of which the matchers of all sequences together may have more than fit.
        if self.inner.last_step_stats().is_ok_and(|stats| stats.lexer_cost > 0) {
            check_margin()?;
        }
        if self.ended {
            allowed.set_all(false);
        }
        let may_end = self.may_end()?;
        for &end in self.ends.iter() {
            allowed.set(end as usize, may_end);
        }
        if allowed.is_zero() {
            return Err(GrammarError::new("the grammar allows no token here"));
        }
        Ok(allowed.as_slice().into())
    }

    /// Sets the logits of the tokens that are not [`allowed`](Self::allowed) to minus infinity.
    pub fn apply(allowed: &[u32], logits: &mut [f32]) {
        let words = allowed.iter().copied().chain(std::iter::repeat(0));
        for (logits, word) in logits.chunks_mut(32).zip(words) {
            match word {
                u32::MAX => {}
                0 => logits.fill(f32::NEG_INFINITY),
                _ => {
                    for (bit, logit) in logits.iter_mut().enumerate() {
                        *logit = if word >> bit & 1 == 1 { *logit } else { f32::NEG_INFINITY };
                    }
                }
            }
        }
    }

    /// A copy to look ahead with. It shares the lexer's tables with this one, so if the lexer fails in either, both fail.
    #[must_use]
    pub fn fork(&self) -> Self {
        Self { inner: self.inner.clone(), ends: Arc::clone(&self.ends), subject: self.subject.clone(), ..*self }
    }

    /// What the grammar enforces here, or enforced where it failed.
    #[must_use]
    pub const fn subject(&self) -> &GrammarSubject {
        &self.subject
    }

    fn take(&mut self, token: u32) -> Result<(), GrammarError> {
        let is_end = self.ends.contains(&token);
        if is_end && self.may_end()? {
            self.ended = true;
            Ok(())
        } else if is_end || self.ended {
            Err(GrammarError::Refused(format!("the grammar does not allow token {token} here")))
        } else {
            self.inner.consume_token(token).map_err(GrammarError::new)
        }
    }

    fn read_captures(&mut self) {
        for capture in self.inner.captures().iter().skip(self.captures_read) {
            self.captures_read += 1;
            if let Some(subject) = GrammarSubject::after(capture) {
                self.has_optional_call |= subject == GrammarSubject::Optional;
                self.subject = subject;
            }
        }
    }

    fn may_end(&mut self) -> Result<bool, GrammarError> {
        self.inner.is_accepting().map_err(GrammarError::new)
    }
}

impl std::fmt::Debug for Matcher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Matcher").field("ended", &self.ended).finish_non_exhaustive()
    }
}
