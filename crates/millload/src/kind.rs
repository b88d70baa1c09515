//! Plans of format 2, in which a session has several kinds of request and more than one history.
//!
//! The lines are those of format 1, but each class is named `CLASS/KIND`. The kind decides a request's ids and cache marks, and which
//! earlier answers it contains. `millload run` and the simulator both take these rules from here.

use crate::plan::{Plan, Planned, Role};

/// The `millload_plan` of a plan whose classes have kinds.
pub const VERSION: u32 = 2;

/// What a request is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A turn of a rollout, or any request of a plan of format 1.
    Plain,
    /// A question about a document. It has no history and no session id.
    Document,
    /// A coding agent's request for a title, which precedes its first turn.
    Title,
    /// A turn of a coding agent's main history.
    Main,
    /// A request under the agent's id that shares nothing with its history, such as the check of a shell command.
    Side,
    /// A turn of a sub-agent. The turns of one sub-agent are consecutive.
    Subagent,
    /// The request for a summary of the main history.
    Compaction,
}

impl Kind {
    const ALL: [Self; 7] = [Self::Plain, Self::Document, Self::Title, Self::Main, Self::Side, Self::Subagent, Self::Compaction];

    /// The kind of a plan's request.
    #[must_use]
    pub fn of(plan: &Plan, request: &Planned) -> Self {
        class_and_kind(plan, request.class).1
    }

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Plain => "turn",
            Self::Document => "document",
            Self::Title => "title",
            Self::Main => "main",
            Self::Side => "side",
            Self::Subagent => "subagent",
            Self::Compaction => "compaction",
        }
    }

    /// Whether requests of the two kinds can continue each other's prompts.
    #[must_use]
    pub fn shares_history(self, other: Self) -> bool {
        self == other || matches!((self, other), (Self::Main, Self::Compaction) | (Self::Compaction, Self::Main))
    }
}

/// Splits `CLASS/KIND`.
pub(crate) fn parse(name: &str) -> Option<(&str, Kind)> {
    let (class, kind) = name.rsplit_once('/')?;
    Some((class, Kind::ALL.into_iter().find(|known| known.name() == kind)?))
}

/// The name of a class without its kind, and that kind.
#[must_use]
pub fn class_and_kind(plan: &Plan, class: u16) -> (&str, Kind) {
    let name = plan.header.classes[usize::from(class)].name.as_str();
    parse(name).filter(|_| plan.header.millload_plan >= VERSION).unwrap_or((name, Kind::Plain))
}

/// Whether a request is its session's first turn. A coding agent's first turn follows the request for its title.
#[must_use]
pub fn is_first_turn(plan: &Plan, request: &Planned) -> bool {
    match Kind::of(plan, request) {
        Kind::Plain | Kind::Document => request.turn == 0,
        _ => request.turn == 1,
    }
}

/// The number of earlier answers in a prompt.
pub(crate) fn answer_count(request: &Planned) -> usize {
    request.prompt.iter().filter(|piece| piece.role == Role::Answer).count()
}

/// The answers that a session has had so far.
#[derive(Clone, Debug, Default)]
pub struct History<T> {
    main: Vec<T>,
    subagents: Vec<T>,
}

impl<T> History<T> {
    /// Keeps the answer to `request`, if a later prompt can contain it.
    pub fn push(&mut self, plan: &Plan, request: &Planned, answer: T) {
        match Kind::of(plan, request) {
            Kind::Plain | Kind::Main => self.main.push(answer),
            Kind::Subagent => self.subagents.push(answer),
            Kind::Document | Kind::Title | Kind::Side | Kind::Compaction => {}
        }
    }

    /// The answers for the prompt of `request`. After a compaction, and for a new sub-agent, those are only the latest ones.
    #[must_use]
    pub fn answers(&self, plan: &Plan, request: &Planned) -> &[T] {
        let answers = match Kind::of(plan, request) {
            Kind::Plain => return &self.main,
            Kind::Subagent => &self.subagents,
            _ => &self.main,
        };
        &answers[answers.len().saturating_sub(answer_count(request))..]
    }
}
