//! The frame decoder believes nothing: whatever the bytes, an error or a message, never a panic, never memory for what has not come.

use crate::common::{attempt, ticket};
use bytes::Bytes;
use millrace_net::frame::{
    Assembler, FRAME_MAX, FrameError, FrameKind, PREAMBLE_BYTES, encode_cells_header, encode_frame, encode_kind,
};
use millrace_types::ids::{BlockHash, Epoch, Generation, NodeId};
use millrace_types::message::*;
use millrace_types::sampling::mix;

fn assignment(tokens: usize) -> Frame {
    Frame::Assignment(Assignment::new(ticket(tokens)))
}

/// One of each shape that archives differently.
fn messages() -> Vec<Frame> {
    let hello = Hello {
        cluster: "demo".into(),
        name: "a rather long name, not kept inline".into(),
        instance: 1 << 100,
        node: NodeId(1),
        epoch: Epoch(2),
        model: Some(crate::common::model()),
        purpose: LinkPurpose::Main,
    };
    let ops = vec![BlockOp::Stored(BlockHash([1; 16])), BlockOp::Evicted(BlockHash([2; 16]))];
    vec![
        Frame::Hello(hello),
        Frame::Refuse("model: layers differs".into()),
        Frame::Raft(vec![7; 300]),
        Frame::Forwarded { id: 4, result: Err("no leader".into()) },
        Frame::Delta(Delta { node: NodeId(1), epoch: Epoch(2), base_seq: 3, seq: 5, ops }),
        assignment(100),
        Frame::ScoredToken(ScoredToken::new(TokenOut {
            attempt: attempt(),
            index: 1,
            token: 2,
            logprob: -0.5,
            prefill: Some(PrefillStats { node: "p1".into(), ..Default::default() }),
            finish: Some(Finish::Stop),
        })),
        Frame::Cancel(attempt()),
        Frame::Answer { id: 1, result: Ok("{}".into()) },
    ]
}

fn decode(bytes: &[u8]) -> Result<Option<Frame>, FrameError> {
    let (mut assembler, mut input) = (Assembler::new(FrameKind::Message), Bytes::copy_from_slice(bytes));
    if assembler.feed(&mut input)? { assembler.decode().map(Some) } else { Ok(None) }
}

#[test]
fn every_message_comes_back_from_pieces_of_any_size() {
    let expected = messages();
    let wire: Vec<u8> = expected.iter().flat_map(|m| encode_frame(m).unwrap()).collect();
    for size in [1, 2, 15, 16, 17, 100, 1 << 20] {
        let mut assembler = Assembler::new(FrameKind::Message);
        let mut got = Vec::new();
        for piece in wire.chunks(size) {
            let mut piece = Bytes::copy_from_slice(piece);
            loop {
                if assembler.feed(&mut piece).unwrap() {
                    got.push(assembler.decode().unwrap());
                } else if piece.is_empty() {
                    break;
                }
            }
        }
        assert_eq!(got, expected, "pieces of {size}");
        assert!(!assembler.is_partial());
    }
}

#[test]
fn bad_preambles_have_names() {
    let good = encode_frame(&Frame::Cancel(attempt())).unwrap().to_vec();
    let with = |at: usize, value: u8| {
        let mut bytes = good.clone();
        bytes[at] = value;
        decode(&bytes).unwrap_err()
    };
    let wrong = [(0, b'X', "bad magic"), (4, 9, "frame version 9"), (5, 2, "frame kind 2, not Message"), (6, 1, "reserved bytes")];
    for (at, value, words) in wrong {
        let error = with(at, value);
        assert!(matches!(&error, FrameError::Preamble(what) if what.contains(words)), "{error}");
    }
    assert!(matches!(with(11, 0xff), FrameError::Bound { max: FRAME_MAX, .. }));
    assert!(matches!(with(15, 1), FrameError::Archive(what) if what.contains("unknown kind")));
    assert!(matches!(with(8, 0), FrameError::Archive(_)));
    assert!(decode(&good).unwrap().is_some());
}

#[test]
fn what_breaks_the_protocols_bounds_is_neither_sent_nor_taken() {
    assert!(matches!(encode_frame(&Frame::Raft(vec![0; FRAME_MAX + 1])), Err(FrameError::Bound { .. })));
    assert!(encode_frame(&assignment(TOKENS_MAX)).is_ok());
    let Frame::Hello(mut hello) = messages().remove(0) else { panic!("the first is another") };
    hello.cluster = "x".repeat(TEXT_MAX + 1);
    for (message, list) in
        [(assignment(TOKENS_MAX + 1), "tokens"), (Frame::Hello(hello), "bytes of a cluster's name or an address")]
    {
        assert!(matches!(encode_frame(&message), Err(FrameError::Bound { what, .. }) if what == list));
        let frame = encode_kind(&message).unwrap();
        assert!(matches!(decode(&frame), Err(FrameError::Bound { what, .. }) if what == list));
    }
}

#[test]
fn a_long_reason_is_cut_where_it_arrives_and_can_be_passed_on() {
    let (attempt, kind, detail) = (attempt(), FailKind::PeerLost, "\u{20ac}".repeat(FRAME_MAX / 4));
    for message in [
        Frame::Refuse(detail.clone()),
        Frame::Declined { attempt, kind, detail: detail.clone() },
        Frame::Abort { attempt, kind, detail: detail.clone() },
        Frame::Failed(AttemptFailed { attempt, kind, detail: detail.clone() }),
    ] {
        let taken = decode(&encode_frame(&message).unwrap()).unwrap().unwrap();
        let passed_on = encode_frame(&taken).unwrap();
        assert!((TEXT_MAX..2 * TEXT_MAX).contains(&passed_on.len()), "{} bytes", passed_on.len());
    }
}

#[test]
fn a_claimed_length_takes_no_memory() {
    let mut frame = encode_frame(&Frame::Raft(vec![1; 1000])).unwrap().to_vec();
    frame[8..12].copy_from_slice(&(FRAME_MAX as u32).to_le_bytes());
    let mut assembler = Assembler::new(FrameKind::Message);
    assert!(!assembler.feed(&mut Bytes::from(frame)).unwrap());
    assert!(assembler.capacity() < 8192, "{} bytes for 1,000", assembler.capacity());
}

#[test]
fn hostile_frames_never_panic() {
    let digests = (0..12).collect();
    let header = CellsHeader { attempt: attempt(), generation: Generation(1), layer: 0, layers: 3, block: 0, blocks: 4, digests };
    let seeds: Vec<Vec<u8>> = messages().iter().map(|m| encode_frame(m).unwrap().to_vec()).collect();
    let cells = encode_cells_header(&header).unwrap().to_vec();
    let (mut refused, mut taken) = (0, 0);
    for seed in 0..10_000u64 {
        let mut state = mix(seed);
        let mut draw = |below: usize| {
            state = mix(state.wrapping_add(0x9e37_79b9_7f4a_7c15));
            (state % below as u64) as usize
        };
        let of_cells = draw(5) == 0;
        let mut bytes = if of_cells { cells.clone() } else { seeds[draw(seeds.len())].clone() };
        // Mostly behind the preamble, where the archive's own checks are all there is.
        let from = if draw(8) == 0 { 0 } else { PREAMBLE_BYTES };
        for _ in 0..=draw(6) {
            let at = from + draw(bytes.len() - from);
            bytes[at] = if draw(2) == 0 { draw(256) as u8 } else { bytes[at] ^ (1 << draw(8)) };
        }
        if draw(6) == 0 {
            let len = draw(bytes.len() - PREAMBLE_BYTES);
            bytes.truncate(PREAMBLE_BYTES + len);
            bytes[8..12].copy_from_slice(&(len as u32).to_le_bytes());
        }
        let kind = if of_cells { FrameKind::Cells } else { FrameKind::Message };
        let (mut assembler, arrived) = (Assembler::new(kind), bytes.len());
        let outcome = assembler.feed(&mut Bytes::from(bytes)).and_then(|whole| match kind {
            _ if !whole => Ok(()),
            FrameKind::Message => assembler.decode().map(drop),
            FrameKind::Cells => assembler.take_cells_header().map(drop),
        });
        assert!(assembler.capacity() <= 2 * arrived + 4096);
        *(if outcome.is_ok() { &mut taken } else { &mut refused }) += 1;
    }
    // Both must occur, or the mutations do not reach what they are for.
    assert!(refused > 1000 && taken > 1000, "refused {refused}, taken {taken}");
}
