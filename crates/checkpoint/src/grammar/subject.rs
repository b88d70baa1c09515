//! What a grammar enforces at each place of an answer, and so whether a failure there must fail the request.
//!
//! A gateway states it inside the grammar, in forms that change no mask: a comment on the first line, and a capture around the name of
//! each tool. So it travels wherever the grammar does, and a node that does not know of it still enforces the grammar.

/// The first line of a grammar that has no structured output and no strict tool.
const OPTIONAL_LINE: &str = "// enforces: optional tool calls\n";
/// The first line of a grammar that has strict tools and no structured output.
const CALLS_LINE: &str = "// enforces: tool calls\n";
/// llguidance lists a capture that repeats an earlier one only if its name has this prefix.
const STRICT_CAPTURE: &str = "__LIST_APPEND:strict tool";
const OPTIONAL_CAPTURE: &str = "__LIST_APPEND:optional tool";
/// How the errors of tool calls begin.
const CALLS_WORDS: &str = "the tool calls cannot be enforced";
const STRICT_WORDS: &str = "strict tool `";

/// What a grammar enforces at one place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GrammarSubject {
    /// Structured output, or whatever a grammar without a statement describes.
    Answer,
    /// The syntax around the calls of a request that has strict tools.
    Calls,
    /// A call of the strict tool with this name.
    StrictTool(String),
    /// Nothing that the client relies on. If the grammar fails here, the answer goes on without it.
    Optional,
}

impl GrammarSubject {
    /// The subject at the start of a grammar.
    #[must_use]
    pub fn of(lark: &str) -> Self {
        if lark.starts_with(OPTIONAL_LINE) {
            Self::Optional
        } else if lark.starts_with(CALLS_LINE) {
            Self::Calls
        } else {
            Self::Answer
        }
    }

    /// The line that a grammar begins with to start with this subject.
    #[must_use]
    pub const fn first_line(&self) -> &'static str {
        match self {
            Self::Answer => "",
            Self::Calls | Self::StrictTool(_) => CALLS_LINE,
            Self::Optional => OPTIONAL_LINE,
        }
    }

    /// The options of the rule for a tool's name. After that rule, the call is the subject.
    #[must_use]
    pub fn name_options(is_strict: bool) -> String {
        format!("[capture=\"{}\"]", if is_strict { STRICT_CAPTURE } else { OPTIONAL_CAPTURE })
    }

    /// The message for the client, if the grammar fails here.
    #[must_use]
    pub fn blame(&self, cause: &str) -> String {
        match self {
            Self::Answer => cause.to_owned(),
            Self::Calls | Self::Optional => format!("{CALLS_WORDS}: {cause}"),
            Self::StrictTool(name) => format!("{STRICT_WORDS}{name}` cannot be enforced: {cause}"),
        }
    }

    /// Whether a message of [`Self::blame`] is about tools.
    #[must_use]
    pub fn blames_tools(message: &str) -> bool {
        message.starts_with(CALLS_WORDS) || message.starts_with(STRICT_WORDS)
    }

    /// The subject after a capture, if that is of a tool's name.
    pub(super) fn after((capture, text): &(String, Vec<u8>)) -> Option<Self> {
        match capture.as_str() {
            STRICT_CAPTURE => Some(Self::StrictTool(String::from_utf8_lossy(text).trim_matches('"').to_owned())),
            OPTIONAL_CAPTURE => Some(Self::Optional),
            _ => None,
        }
    }
}
