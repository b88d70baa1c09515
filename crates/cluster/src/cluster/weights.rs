//! Which weights serve each model. A model has a record once its coordinators have had different weights, or none.

use alloc::string::String;
use alloc::vec::Vec;

use millrace_types::ids::ReplicaId;
use millrace_types::limits::NAME_BYTES_MAX;
use rkyv::{Archive, Deserialize, Serialize};

use super::{Answer, Cluster, PolicyAnswer, PolicyError, REPLICAS_MAX};

/// At more records, the one that has been unchanged for longest is dropped.
const CHOICES_MAX: usize = 1024;

/// The value of [`millrace_types::message::ModelIdentity::weights`].
pub type WeightsDigest = [u8; 32];

/// A model whose weights can be exchanged.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ModelKey {
    pub name: String,
    /// A digest of its config and KV layout.
    pub shape: [u8; 32],
}

/// Why weights serve.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// They served before others appeared.
    First,
    /// `millctl model switch`.
    Operator,
    /// Only in stored state: release 0.8 and older switched when the last node of the previous weights was drained.
    Drain,
    /// Only in stored state: those releases also switched after a timeout, and in a rollout of coordinators without weights.
    Timeout,
    /// All coordinators were restarted with their files, or with the `--rollout` of their nodes.
    Files,
}

/// The weights that a model's new requests get.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    model: ModelKey,
    pub weights: WeightsDigest,
    pub cause: Cause,
    /// The weights that each coordinator has in its files, or has found on the nodes of its `--rollout`.
    pub files: Vec<(ReplicaId, WeightsDigest)>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum WeightsChange {
    /// Records a coordinator's own weights. A model without a record gets one with the weights that are `serving`.
    Declare { replica: ReplicaId, files: Option<WeightsDigest>, serving: WeightsDigest },
    /// Refused if `from` is given and other weights serve.
    Switch { from: Option<WeightsDigest>, to: WeightsDigest, cause: Cause },
}

impl Cause {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::First => "first",
            Self::Operator => "operator",
            Self::Drain => "drain",
            Self::Timeout => "timeout",
            Self::Files => "coordinator_files",
        }
    }
}

impl Choice {
    #[must_use]
    pub fn files_of(&self, replica: ReplicaId) -> Option<WeightsDigest> {
        self.files.iter().find(|(own, _)| *own == replica).map(|(_, weights)| *weights)
    }
}

impl Cluster {
    /// The records of all models, the last changed first.
    #[must_use]
    pub fn weights_choices(&self) -> &[Choice] {
        &self.choices
    }

    #[must_use]
    pub fn weights_choice(&self, model: &ModelKey) -> Option<&Choice> {
        self.choices.iter().find(|choice| choice.model == *model)
    }

    /// Whether the declaration of a coordinator's files would switch a model to them.
    #[must_use]
    pub fn switches_to_files(&self, model: &ModelKey, replica: ReplicaId, files: WeightsDigest) -> bool {
        self.weights_choice(model)
            .is_some_and(|choice| self.with_files(choice.clone(), replica, Some(files)).weights != choice.weights)
    }

    pub(super) fn change_weights(&mut self, model: &ModelKey, change: WeightsChange) -> Answer {
        let refused = |error| Answer::Policy(PolicyAnswer::Refused(error));
        if model.name.len() > NAME_BYTES_MAX {
            return refused(PolicyError::Invalid("the model's name is too long".into()));
        }

        let known = self.weights_choice(model).cloned();
        let first = |weights| Choice { model: model.clone(), weights, cause: Cause::First, files: Vec::new() };
        let choice = match change {
            WeightsChange::Declare { replica, files, serving } => {
                self.with_files(known.unwrap_or_else(|| first(serving)), replica, files)
            }
            WeightsChange::Switch { from: Some(from), .. } if known.as_ref().is_some_and(|known| known.weights != from) => {
                return refused(PolicyError::Conflict("the weights were switched meanwhile".into()));
            }
            WeightsChange::Switch { to, cause, .. } => Choice { weights: to, cause, ..known.unwrap_or_else(|| first(to)) },
        };

        self.choices.retain(|other| other.model != *model);
        self.choices.truncate(CHOICES_MAX - 1);
        self.choices.insert(0, choice);
        Answer::Policy(PolicyAnswer::Done)
    }

    pub(super) fn forget_weights_of(&mut self, model: &str) {
        self.choices.retain(|choice| choice.model.name != model);
    }

    /// The last coordinator to get new files switches to them. Only a change of files overrules the operator.
    fn with_files(&self, mut choice: Choice, replica: ReplicaId, files: Option<WeightsDigest>) -> Choice {
        let before = choice.files_of(replica);
        choice.files.retain(|(other, _)| *other != replica && self.replicas.contains_key(other));
        let Some(weights) = files else { return choice };
        choice.files.push((replica, weights));

        let is_unanimous = self.replicas.keys().all(|replica| choice.files_of(*replica) == Some(weights));
        let is_new = before.map_or(choice.cause != Cause::Operator, |before| before != weights);
        if is_unanimous && is_new && choice.weights != weights {
            choice.weights = weights;
            choice.cause = Cause::Files;
        }
        choice
    }

    pub(super) fn validate_choices(&self) -> Result<(), &'static str> {
        let is_bounded = |choice: &Choice| choice.model.name.len() <= NAME_BYTES_MAX && choice.files.len() <= REPLICAS_MAX + 1;
        let is_valid = self.choices.len() <= CHOICES_MAX && self.choices.iter().all(is_bounded);
        if is_valid { Ok(()) } else { Err("the choices of weights are over a limit") }
    }
}
