//! What the front keeps of an answer, so that another gateway can go on with it: the request, and the tokens that went through.
//!
//! It takes the gateway's notes out of the events and remembers them. They count in the memory budget; an answer that
//! finds no room, or grows past its own bound, is carried all the same, but ends with its gateway. Where a gateway says what time it
//! took, the front's own is added.

use std::fmt::Write;

use bytes::{Bytes, BytesMut};
use millrace_host::Hold;
use tokio::time::Instant;

use millrace_api::front::{JOINT, NO_EVENT, Note, OVER, Resume};
use millrace_api::generation::CHOICES_MAX;

/// Bytes of one event that are held back until it is whole; a longer one is passed on in pieces.
pub const EVENT_BYTES_MAX: usize = 1 << 20;
/// Room for tokens is taken in pieces of so many.
const TOKENS_STEP: usize = 1024;

/// One answer's tokens, whose memory is given back when it is dropped.
pub struct Kept {
    /// `None` once the answer cannot be resumed. Its notes are still taken out.
    taken: Option<Hold>,
    tokens_max: usize,
    given: Resume,
    stage: Stage,
    is_within_event: bool,
    arrived: Instant,
    /// From then to the first token.
    first_us: Option<u128>,
}

/// How far the client is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    Nothing,
    Begun,
    /// It has all but the end mark.
    Closed,
    /// It has the end mark, or an error.
    Over,
}

/// What a piece of a stream comes to.
#[derive(Debug, PartialEq, Eq)]
pub enum Taken {
    /// For the client; may be empty.
    Pass(Bytes),
    /// For the client, and nothing can be resumed from here on.
    PassAndForget(Bytes),
    /// For the client; after it the gateway gives up, and another may not.
    Elsewhere(Bytes),
}

impl Kept {
    /// For a request that `arrived` then.
    pub fn new(memory: Hold, arrived: Instant) -> Self {
        let (given, stage) = (Resume::default(), Stage::Nothing);
        Self { taken: Some(memory), tokens_max: 0, given, stage, is_within_event: false, arrived, first_us: None }
    }

    pub(crate) fn can_resume(&self) -> bool {
        self.taken.is_some()
    }

    /// Whether the client has only the start of its last event.
    pub(crate) fn is_within_event(&self) -> bool {
        self.is_within_event
    }

    /// How far the client is.
    pub fn stage(&self) -> Stage {
        self.stage
    }

    /// What the client has; `None` when that is nothing.
    pub fn given(&self) -> Option<&Resume> {
        (self.stage > Stage::Nothing).then_some(&self.given)
    }

    /// Takes whole events, or a piece of one that is too long to be held back: what is for the client, without the notes.
    pub fn take(&mut self, events: &[u8]) -> Taken {
        let piece = (!events.is_empty() && !events.ends_with(b"\n\n")).then_some(events);
        let mut out = BytesMut::with_capacity(events.len());
        for event in whole_events(events).chain(piece) {
            let mut note = None;
            let mut data = event;
            if !std::mem::take(&mut self.is_within_event) {
                (note, data) = split_note(event);
                if note == Some(Note::Elsewhere) && self.can_resume() {
                    return Taken::Elsewhere(out.freeze());
                }
                self.stage = self.stage.max(Stage::after(note, event));
                if note.is_some_and(|note| !self.note(note)) {
                    self.forget();
                }
                if data == NO_EVENT.as_bytes() {
                    continue;
                }
            }
            self.write(note.filter(|_| piece.is_none()), data, &mut out);
            if piece.is_none() {
                out.extend_from_slice(b"\n\n");
            }
        }
        if piece.is_some() {
            self.is_within_event = true;
            self.forget();
        }
        if self.can_resume() { Taken::Pass(out.freeze()) } else { Taken::PassAndForget(out.freeze()) }
    }

    fn forget(&mut self) {
        self.taken = None;
        self.given = Resume::default();
    }

    /// The events that one note covers, and what the front took until the first token.
    fn write(&self, note: Option<Note>, mut data: &[u8], out: &mut BytesMut) {
        while let Some(at) = memchr::memchr_iter(JOINT.as_bytes()[0], data).find(|at| data[*at..].starts_with(JOINT.as_bytes())) {
            out.extend_from_slice(&data[..at]);
            out.extend_from_slice(b"\n\n");
            data = &data[at + JOINT.len()..];
        }
        match (note, data.strip_suffix(b"}"), self.first_us) {
            (Some(Note::End { timed: true, .. }), Some(open), Some(first_us)) => {
                out.extend_from_slice(open);
                // Writing to memory cannot fail.
                let _ = write!(out, r#","millrace_front":{{"ttft_us":{first_us}}}}}"#);
            }
            _ => out.extend_from_slice(data),
        }
    }

    fn note(&mut self, note: Note) -> bool {
        self.first_us.get_or_insert_with(|| self.arrived.elapsed().as_micros());
        self.can_resume() && self.given.note(note, CHOICES_MAX) && (self.given.tokens() <= self.tokens_max || self.grow())
    }

    fn grow(&mut self) -> bool {
        self.tokens_max += TOKENS_STEP;
        self.taken.as_ref().is_some_and(|memory| memory.grow(TOKENS_STEP * size_of::<u32>()).is_ok())
    }
}

impl Stage {
    /// How far a client is after this event.
    fn after(note: Option<Note>, event: &[u8]) -> Self {
        let last = event.starts_with(OVER.as_bytes()) || event == b"data: [DONE]";
        match note {
            Some(Note::Elsewhere) => Self::Over,
            Some(Note::Close) => Self::Closed,
            None if last => Self::Over,
            None if event.starts_with(b":") && !event.contains(&b'\n') => Self::Nothing, // a sign of life, without data
            _ => Self::Begun,
        }
    }
}

/// An event's note, and its text without the line that is meant for the proxy.
fn split_note(event: &[u8]) -> (Option<Note>, &[u8]) {
    let first = event.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let note = std::str::from_utf8(first).ok().and_then(Note::parse);
    let is_noted = note.is_some() || first == OVER.as_bytes();
    (note, if is_noted { event.get(first.len() + 1..).unwrap_or_default() } else { event })
}

/// The events of a piece that ends with one, each without its empty line.
pub fn whole_events(mut piece: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let at = memchr::memchr_iter(b'\n', piece).find(|at| piece.get(at + 1) == Some(&b'\n'))?;
        let (event, rest) = (&piece[..at], &piece[at + 2..]);
        piece = rest;
        Some(event)
    })
}

/// Holds back the beginning of an event until its end (an empty line) has come.
#[derive(Debug, Default)]
pub struct Boundary(BytesMut);

impl Boundary {
    /// Takes bytes; gives all that is whole.
    pub fn push(&mut self, data: &[u8]) -> Bytes {
        // The empty line may begin with the last byte that is held already.
        let from = self.0.len().saturating_sub(1);
        self.0.extend_from_slice(data);
        match self.0[from..].windows(2).rposition(|pair| pair == b"\n\n") {
            Some(at) => self.0.split_to(from + at + 2).freeze(),
            None if self.0.len() > EVENT_BYTES_MAX => {
                // A line end may begin the separator of two events, which must not be cut.
                let held = self.0.iter().rev().take(JOINT.len()).take_while(|byte| matches!(byte, b'\n' | b'\r')).count();
                self.0.split_to(self.0.len() - held).freeze()
            }
            None => Bytes::new(),
        }
    }

    pub fn rest(&mut self) -> Bytes {
        self.0.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept() -> Kept {
        Kept::new(millrace_host::Budget::default().hold(""), Instant::now())
    }

    #[test]
    fn notes_are_remembered_and_do_not_reach_the_client() {
        let mut kept = kept();
        assert_eq!(kept.take(b": ping\n\n"), Taken::Pass(": ping\n\n".into()), "a comment that is no note");
        assert_eq!(kept.given(), None);
        assert_eq!(kept.take(b"data: hello\n\n"), Taken::Pass("data: hello\n\n".into()));
        assert_eq!(kept.given(), Some(&Resume::default()), "the client has the beginning");
        let events = b": t 0 7 16\ndata: a\n\n: t 0 8 16\ndata: b\n\n: e 0\ndata: c\n\ndata: [DONE]\n\n";
        assert_eq!(kept.take(events), Taken::Pass("data: a\n\ndata: b\n\ndata: c\n\ndata: [DONE]\n\n".into()));
        let given = kept.given().unwrap();
        assert_eq!((given.choices[0].tokens.as_slice(), given.choices[0].ended), (&[7, 8][..], true));
        assert_eq!(kept.stage(), Stage::Over);
    }

    #[test]
    fn a_note_covers_any_number_of_events() {
        let mut kept = kept();
        let group = b": t 0 7 0\nevent: a\ndata: 1\n\r\nevent: b\ndata: 2\n\n";
        assert!(Boundary::default().push(&group[..group.len() - 1]).is_empty(), "no event passes before the last");
        assert_eq!(kept.take(group), Taken::Pass("event: a\ndata: 1\n\nevent: b\ndata: 2\n\n".into()));
        assert_eq!(kept.take(b": t 0 8 0\n:\n\n"), Taken::Pass(Bytes::new()));
        assert_eq!((kept.given().unwrap().choices[0].tokens.as_slice(), kept.stage()), (&[7, 8][..], Stage::Begun));
        assert_eq!(kept.take(b": over\nevent: error\ndata: {}\n\n"), Taken::Pass("event: error\ndata: {}\n\n".into()));
        assert_eq!(kept.stage(), Stage::Over);
    }

    #[test]
    fn the_time_to_the_first_token_is_added_where_the_gateway_says_its_own() {
        let mut kept = kept();
        kept.arrived -= std::time::Duration::from_millis(40);
        assert_eq!(kept.take(b": t 0 7 16\ndata: {\"a\":{}}\n\n"), Taken::Pass("data: {\"a\":{}}\n\n".into()));
        kept.arrived -= std::time::Duration::from_secs(1000);
        let Taken::Pass(out) = kept.take(b": e 0 timed\ndata: {\"a\":{}}\n\n") else { panic!("it is kept") };
        let value: serde_json::Value = serde_json::from_slice(out.strip_prefix(b"data: ").unwrap()).unwrap();
        let us = value["millrace_front"]["ttft_us"].as_u64().unwrap();
        assert!((40_000..1_000_000_000).contains(&us) && value["a"].is_object(), "{us}");
        assert!(kept.given().unwrap().choices[0].ended);
    }

    #[test]
    fn what_must_not_come_twice_is_known() {
        let stage = |events: &[u8]| {
            let mut kept = kept();
            kept.take(events);
            kept.stage()
        };
        assert_eq!(stage(b""), Stage::Nothing);
        assert_eq!(stage(b": ping\n\n"), Stage::Nothing);
        assert_eq!(stage(b": t 0 1 0\ndata: {\"choices\":[]}\n\n"), Stage::Begun);
        assert_eq!(stage(b": c\ndata: {}\n\n"), Stage::Closed);
        assert_eq!(stage(b": c\ndata: {}\n\ndata: [DONE]\n\n"), Stage::Over);
        assert_eq!(stage(b": over\ndata: {\"error\":{}}\n\n"), Stage::Over);
    }

    #[test]
    fn an_error_that_another_gateway_may_not_have_is_not_passed_on() {
        let taken = kept().take(b": t 0 7 0\ndata: a\n\n: elsewhere\ndata: {}\n\n: t 0 8 0\ndata: b\n\n");
        assert_eq!(taken, Taken::Elsewhere("data: a\n\n".into()));
    }

    #[test]
    fn tokens_count_in_the_memory_budget_until_their_stream_cannot_be_resumed() {
        let budget = millrace_host::Budget::new(Some(millrace_host::Limit::new("a limit", 256 << 10)));
        let event = b": t 0 1 0\ndata: x\n\n";
        let mut streams = [(); 2].map(|()| Kept::new(budget.hold(""), Instant::now()));
        for kept in &mut streams {
            // One API key may take half of the memory.
            assert!((0..(128 << 10) / size_of::<u32>()).all(|_| matches!(kept.take(event), Taken::Pass(_))));
            assert_eq!(kept.take(event), Taken::PassAndForget("data: x\n\n".into()));
        }
    }

    #[test]
    fn notes_do_not_reach_the_client_of_a_stream_that_cannot_be_resumed() {
        let large = "x".repeat(EVENT_BYTES_MAX);
        let head = format!(": t 0 7 0\ndata: {large}");
        let tail = "\n\r\ndata: b\n\n: t 0 8 0\n:\n\n: t 0 9 0\ndata: c\n\n: elsewhere\ndata: error\n\n";
        let want = format!("data: {large}\n\ndata: b\n\ndata: c\n\ndata: error\n\n");
        // The request finds no room, or its first event is passed on in pieces.
        for cut in [tail.len(), 0, 1, 2, 3, 10, 11] {
            let mut kept = Kept::new(millrace_host::Budget::default().hold(""), Instant::now());
            if cut == tail.len() {
                kept.forget();
            }
            let mut boundary = Boundary::default();
            let mut passed = Vec::new();
            for data in [&(head.clone() + &tail[..cut]), &tail[cut..]].into_iter().filter(|data| !data.is_empty()) {
                let Taken::PassAndForget(out) = kept.take(&boundary.push(data.as_bytes())) else { panic!("it is resumed") };
                passed.extend_from_slice(&out);
            }
            assert!(passed == want.as_bytes(), "cut at {cut}");
            assert_eq!(kept.stage(), Stage::Over);
        }
    }

    #[test]
    fn an_event_leaves_when_its_empty_line_has_come_wherever_it_is_cut() {
        let text = b"data: 1\n\ndata: 2\n\ndata: 3";
        for cut in 0..text.len() {
            let mut boundary = Boundary::default();
            let mut passed = boundary.push(&text[..cut]).to_vec();
            assert!(passed.is_empty() || passed.ends_with(b"\n\n"));
            passed.extend_from_slice(&boundary.push(&text[cut..]));
            assert_eq!(passed, b"data: 1\n\ndata: 2\n\n", "cut at {cut}");
            assert_eq!(boundary.rest(), b"data: 3"[..]);
        }
        let mut boundary = Boundary::default();
        assert_eq!(boundary.push(&vec![b'x'; EVENT_BYTES_MAX + 1]).len(), EVENT_BYTES_MAX + 1, "nothing is held for ever");
    }
}
