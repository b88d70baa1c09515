//! How long one model's answers are, as moving means. The router weighs a wait between two tokens by them.

use parking_lot::Mutex;

/// A new answer counts one in this many.
const ANSWERS: f32 = 32.0;
/// Where the mean length starts.
const FIRST_MEAN_TOKENS: f32 = 128.0;

/// The means that the requests of one model share.
#[derive(Debug)]
pub(crate) struct Answers(Mutex<Means>);

/// Moving means over the answers of more than one token.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Means {
    /// The mean of 1 / (tokens after the first). A wait between two tokens adds this share of itself to the TPOT.
    pub per_token: f32,
    /// The mean length; `None` before the first answer.
    pub tokens: Option<f32>,
}

impl Default for Answers {
    fn default() -> Self {
        Self(Mutex::new(Means { per_token: ANSWERS.recip(), tokens: None }))
    }
}

impl Answers {
    pub(crate) fn add(&self, tokens: u32) {
        // An answer of one token has no TPOT.
        if tokens <= 1 {
            return;
        }

        let tokens = tokens as f32;
        let mut means = self.0.lock();
        means.per_token += ((tokens - 1.0).recip() - means.per_token) / ANSWERS;
        let before = means.tokens.unwrap_or(FIRST_MEAN_TOKENS);
        means.tokens = Some(before + (tokens - before) / ANSWERS);
    }

    pub(crate) fn means(&self) -> Means {
        *self.0.lock()
    }

    /// Tokens that most answers have at least.
    pub(crate) fn short_tokens(&self) -> u32 {
        (0.5 / self.means().per_token) as u32
    }
}
