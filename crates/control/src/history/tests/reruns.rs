//! The tokens that "would hit" without a change, beside the hit of the same request without it.

use std::collections::BTreeSet;

use super::*;

/// A conversation, its gateway's history, and a cache that evicts nothing.
struct Session {
    chat: Chat,
    history: History,
    cache: BTreeSet<BlockHash>,
    message_tokens: u32,
}

#[derive(Clone, Copy, Debug)]
enum Edit {
    /// Inserts a few tokens into the system prompt, at this token.
    System(usize),
    /// Inserts them at the start of this message.
    Message(usize),
    /// Removes so many messages after the first.
    Remove(usize),
}

impl Session {
    fn new(tenant: u8, message_tokens: u32) -> Self {
        let chat = Chat { tenant, system: text(0, 470), ..Chat::of(&[]) };
        Self { chat, history: History::default(), cache: BTreeSet::new(), message_tokens }
    }

    fn hit(&self, chat: &Chat) -> u32 {
        chat.blocks().partition_point(|block| self.cache.contains(block)) as u32 * u32::from(BLOCK)
    }

    fn turns(&mut self, turns: usize) {
        for _ in 0..turns {
            for _ in 0..2 {
                let number = self.chat.messages.len() as u32 + 1;
                let header = vec![1, 2 + number % 2, 4];
                self.chat.messages.push([header, text(number, self.message_tokens + number % 7)].concat());
            }
            self.chat.clone().hitting(self.hit(&self.chat)).run(&mut self.history);
            self.cache.extend(self.chat.blocks());
        }
    }

    /// The gateway restarts and copies its history from a peer.
    fn restart(&mut self) {
        let mut copy = History::default();
        let mut cursor = Some(0);
        while let Some(page) = cursor.map(|cursor| self.history.page(cursor)) {
            cursor = page.next_cursor();
            copy.add_page(page);
        }
        self.history = History::after_restart(0);
        self.history.replace_with(copy);
    }

    /// Explains the edited chat. Also returns what the chat hits without the edit, less the tokens that the edit removed.
    fn explain(&mut self, edit: Edit) -> (Explanation, u32) {
        let mut edited = self.chat.clone();
        let mut rerun_hit = self.hit(&self.chat);
        match edit {
            Edit::System(at) => drop(edited.system.splice(at..at, text(9_000, 9))),
            Edit::Message(at) => drop(edited.messages[at].splice(..0, text(9_000, 9))),
            Edit::Remove(count) => rerun_hit -= edited.messages.drain(1..=count).flatten().count() as u32,
        }
        let edited = edited.clone().hitting(self.hit(&edited));
        let (spec, mut summary, survey) = edited.read();
        let start = self.history.start(0, &summary);
        summary.find_anchors(&spec, start);
        (self.history.explain(&summary, &survey, Found { start, ..edited.found }, &[]), rerun_hit)
    }

    /// The count may be off by the distance between two anchors at each end of the changed text.
    #[track_caller]
    fn check(&mut self, edit: Edit) {
        let (explanation, rerun_hit) = self.explain(edit);
        let would_hit = explanation.reusable_tokens_without_change();
        let slack = 2 * u32::from(BLOCK) + self.hit(&self.chat) / 32;
        let case = format!("{edit:?} of {} messages, key {}: {}", self.chat.messages.len(), self.chat.tenant, told(&explanation));
        assert!(would_hit.abs_diff(rerun_hit) <= slack, "{would_hit} tokens would hit, and a rerun hits {rerun_hit}. {case}");
        assert_eq!(explanation.tokens_of(Cause::Unknown), 0, "{case}");
    }

    fn check_every_place(&mut self) {
        let messages = self.chat.messages.len();
        for at in [0, 200, 470] {
            self.check(Edit::System(at));
        }
        for at in [0, 1, messages / 2] {
            self.check(Edit::Message(at));
        }
        for count in [1, messages / 2] {
            self.check(Edit::Remove(count));
        }
        // A change is found only if 32 tokens follow its block.
        if self.message_tokens >= 100 {
            self.check(Edit::Message(messages - 2));
            self.check(Edit::Remove(messages - 3));
        }
        // In the last message, only text beyond the next mark tells a change from a hit that ended early.
        if self.message_tokens >= 2 * TRACE_BLOCK_TOKENS {
            self.check(Edit::Message(messages - 1));
        }
    }
}

#[test]
fn the_explained_count_is_that_of_a_rerun_also_after_a_restart() {
    for (turns, message_tokens, keys) in [(4, 20, 64), (30, 3, 16), (12, 150, 16), (10, 2_000, 3)] {
        for tenant in 0..keys {
            let mut session = Session::new(tenant, message_tokens);
            session.turns(turns);
            session.check_every_place();
            session.restart();
            session.check(Edit::System(0));
            session.turns(1);
            session.check_every_place();
        }
    }
}

#[test]
fn a_new_message_that_repeats_an_old_one_would_not_hit() {
    for tenant in 0..16 {
        let mut session = Session::new(tenant, 400);
        session.turns(3);
        session.chat.messages.push(session.chat.messages[1].clone());
        session.check(Edit::System(0));
        session.check(Edit::Message(3));
    }
}

#[test]
fn text_without_anchors_is_not_called_new_and_the_next_turn_restores_them() {
    let copy_without_anchors = |session: &mut Session| {
        for key in &session.history.order {
            let summary = Arc::make_mut(session.history.summaries.peek(key).unwrap());
            summary.anchors = anchors::Anchors::default();
            summary.anchored_from = None;
        }
        session.restart();
    };
    let evict_anchors = |session: &mut Session| {
        for other in 0..8 {
            Chat { tenant: session.chat.tenant, system: text(500 + other, 1_000), ..Chat::of(&[]) }.run(&mut session.history);
        }
    };
    let hear_only_of_the_last_turn = |session: &mut Session| {
        let last = session.history.summary(session.chat.read().1.owner, 4).unwrap();
        session.history = History::default();
        session.history.add(last);
    };
    for lose_anchors in [copy_without_anchors, evict_anchors, hear_only_of_the_last_turn] {
        for tenant in 0..16 {
            let mut session = Session::new(tenant, 30);
            session.history.anchors = FairCache::new(32 << 10);
            session.turns(4);
            lose_anchors(&mut session);
            let (explanation, _) = session.explain(Edit::System(0));
            assert!(explanation.tokens_of(Cause::New) <= u32::from(BLOCK), "{}", told(&explanation));
            assert!(explanation.tokens_of(Cause::Unknown) >= 470, "{}", told(&explanation));
            session.turns(1);
            session.check_every_place();
        }
    }
}
