//! Carries one large QUIC packet in up to 22 UDP datagrams, so that QUIC's work per packet is small even at MTU 1500.
//!
//! A fragment's size follows from its packet's size and never falls as that grows. QUIC's own MTU discovery therefore finds
//! the largest packet whose fragments pass, and its black hole detection falls back to unfragmented packets. A lost fragment is a
//! lost packet, which QUIC retransmits. Packets are authenticated after reassembly, so a forged fragment can only cause a loss.
//!
//! A receiver that reassembles says so in its connection IDs. `crates/types/PROTOCOL.md` has the format. No I/O happens here.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use quinn::{ConnectionId, ConnectionIdGenerator};

use crate::transport::DATAGRAM_MAX;

/// The largest packet that is fragmented for a receiver of short packets: its fragments fill a 1,500-byte IPv4 frame.
pub(super) const SHORT_PACKET_BYTES_MAX: usize = SHORT_FRAGMENTS_MAX * ETHERNET_STRIDE;
/// The largest packet for a receiver of long packets: its fragments fill a jumbo frame.
pub(super) const LONG_PACKET_BYTES_MAX: usize = JUMBO_FRAGMENTS * (DATAGRAM_MAX as usize - HEADER_BYTES);
/// Fragments of a short packet. Seven packets fill one GSO send.
pub(super) const SHORT_FRAGMENTS_MAX: usize = 6;
/// Fragments of a long packet at MTU 1500 or below. Two packets fill one GSO send.
pub(super) const LONG_FRAGMENTS_MAX: usize = 22;
/// Fragments of a packet that is too long for that.
const JUMBO_FRAGMENTS: usize = 7;
/// The UDP payload of a 1,500-byte IPv4 frame, and that of a fragment in it.
pub(super) const ETHERNET_DATAGRAM_BYTES: usize = 1472;
pub(super) const ETHERNET_STRIDE: usize = ETHERNET_DATAGRAM_BYTES - HEADER_BYTES;
/// Every path that carries QUIC carries datagrams of this size (RFC 9000, section 14).
const SAFE_DATAGRAM_BYTES: usize = 1200;
const HEADER_BYTES: usize = 18;
/// Begins a fragment. It reads as a short header, with a connection ID that no receiver of fragments issues.
const FRAGMENT_PREFIX: [u8; 5] = *b"\x40MRfr";
const ID_RANDOM_BYTES: usize = 8;
/// Set in the first byte of a handshake packet.
const LONG_HEADER: u8 = 0x80;
/// Incomplete packets kept for one sender, and for all. The oldest is dropped to make space.
const PARTIALS_OF_SENDER_MAX: usize = 8;
const PARTIALS_MAX: usize = 256;

/// The packets that a receiver reassembles. It issues connection IDs that say so.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Invitation {
    /// Up to [`SHORT_PACKET_BYTES_MAX`].
    Short,
    /// Up to [`LONG_PACKET_BYTES_MAX`]. A sender that knows only short packets reads it as `Short`.
    Long,
}

impl Invitation {
    /// What the receiver of `packet` invites; `None` for a handshake.
    pub(super) fn of(packet: &[u8]) -> Option<Self> {
        let (_, id) = packet.split_first().filter(|(first, _)| *first & LONG_HEADER == 0)?;
        [Self::Long, Self::Short].into_iter().find(|invitation| id.starts_with(invitation.id_prefix()))
    }

    /// The size of the datagrams that carry a packet in at most `fragments_max` fragments, or `None` if it is sent whole.
    pub(super) fn datagram_bytes(self, packet_bytes: usize, fragments_max: usize) -> Option<usize> {
        let count_max = match self {
            _ if packet_bytes <= SAFE_DATAGRAM_BYTES || fragments_max == 1 => return None,
            Self::Short if packet_bytes <= SHORT_PACKET_BYTES_MAX => SHORT_FRAGMENTS_MAX,
            Self::Long if packet_bytes <= LONG_FRAGMENTS_MAX * ETHERNET_STRIDE => LONG_FRAGMENTS_MAX,
            Self::Long if packet_bytes <= LONG_PACKET_BYTES_MAX => JUMBO_FRAGMENTS,
            _ => return None,
        };
        let count = packet_bytes.div_ceil(SAFE_DATAGRAM_BYTES - HEADER_BYTES).min(count_max).min(fragments_max);
        Some(HEADER_BYTES + packet_bytes.div_ceil(count))
    }

    fn id_prefix(self) -> &'static [u8] {
        match self {
            Self::Short => b"MRid",
            Self::Long => b"MRidlong",
        }
    }
}

impl ConnectionIdGenerator for Invitation {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&[self.id_prefix(), &rand::random::<[u8; ID_RANDOM_BYTES]>()].concat())
    }

    fn cid_len(&self) -> usize {
        self.id_prefix().len() + ID_RANDOM_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// The fragments that [`split`] makes of a packet.
pub(super) fn count(packet_bytes: usize, datagram_bytes: usize) -> usize {
    packet_bytes.div_ceil(datagram_bytes - HEADER_BYTES)
}

/// Appends the fragments of `packet` to `out`, each at a multiple of `datagram_bytes`, as GSO requires. That size comes from
/// [`Invitation::datagram_bytes`] for this packet or a larger one.
pub(super) fn split(packet: &[u8], datagram_bytes: usize, out: &mut Vec<u8>) {
    let stride = datagram_bytes - HEADER_BYTES;
    let mut header = [0; HEADER_BYTES];
    header[..5].copy_from_slice(&FRAGMENT_PREFIX);
    // The end of the AEAD tag differs for each packet, and cannot be guessed from off the path.
    header[5..13].copy_from_slice(packet.last_chunk::<8>().expect("a QUIC packet ends in a 16-byte tag"));
    header[13..15].copy_from_slice(&(packet.len() as u16).to_le_bytes());
    header[15..17].copy_from_slice(&(stride as u16).to_le_bytes());
    for (index, payload) in packet.chunks(stride).enumerate() {
        header[17] = index as u8;
        out.resize(out.len().next_multiple_of(datagram_bytes), 0);
        out.extend_from_slice(&header);
        out.extend_from_slice(payload);
    }
}

/// Whether a received datagram is for [`Reassembler::push`] rather than for QUIC.
pub(super) fn is_fragment(datagram: &[u8]) -> bool {
    datagram.starts_with(&FRAGMENT_PREFIX)
}

/// What all fragments of a packet have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Key {
    id: u64,
    packet_bytes: usize,
    stride: usize,
    from: SocketAddr,
}

struct Fragment<'a> {
    key: Key,
    index: usize,
    /// Without padding.
    payload: &'a [u8],
}

impl<'a> Fragment<'a> {
    fn parse(from: SocketAddr, datagram: &'a [u8]) -> Option<Self> {
        let (header, rest) = datagram.split_first_chunk::<HEADER_BYTES>().filter(|_| is_fragment(datagram))?;
        let number = |at: usize| usize::from(u16::from_le_bytes([header[at], header[at + 1]]));
        let (packet_bytes, stride, index) = (number(13), number(15), usize::from(header[17]));
        if packet_bytes > LONG_PACKET_BYTES_MAX.min(stride * LONG_FRAGMENTS_MAX) || index * stride >= packet_bytes {
            return None;
        }
        let key = Key { id: u64::from_le_bytes(*header[5..].first_chunk()?), packet_bytes, stride, from };
        Some(Self { key, index, payload: rest.get(..stride.min(packet_bytes - index * stride))? })
    }
}

/// All fragments of one packet, in order in one GRO batch, as they usually arrive. They need no [`Reassembler`] and its copy.
pub(super) struct Run<'a> {
    datagrams: &'a [u8],
    datagram_bytes: usize,
    key: Key,
}

impl<'a> Run<'a> {
    /// The run that `batch` begins with, and the rest of the batch.
    pub(super) fn split(from: SocketAddr, batch: &'a [u8], datagram_bytes: usize) -> Option<(Self, &'a [u8])> {
        let mut fragments = batch.chunks(datagram_bytes).map(|datagram| Fragment::parse(from, datagram));
        let key = fragments.next()?.filter(|first| first.index == 0)?.key;
        let count = key.packet_bytes.div_ceil(key.stride);
        for index in 1..count {
            fragments.next()?.filter(|fragment| (fragment.key, fragment.index) == (key, index))?;
        }
        let (datagrams, rest) = batch.split_at(batch.len().min(count * datagram_bytes));
        Some((Self { datagrams, datagram_bytes, key }, rest))
    }

    pub(super) fn packet_bytes(&self) -> usize {
        self.key.packet_bytes
    }

    /// Joins the fragments in `packet`, which has [`Self::packet_bytes`].
    pub(super) fn copy_to(&self, packet: &mut [u8]) {
        for (payload, datagram) in packet.chunks_mut(self.key.stride).zip(self.datagrams.chunks(self.datagram_bytes)) {
            payload.copy_from_slice(&datagram[HEADER_BYTES..][..payload.len()]);
        }
    }
}

/// Packets of one size at the start of a buffer.
pub(super) struct Joined {
    pub(super) bytes: usize,
    pub(super) packet_bytes: usize,
}

/// Removes the headers from a GRO batch that has only [`Run`]s of one size. That touches no memory beyond what the kernel
/// has just written. Any other batch stays as it is.
pub(super) fn join_in_place(from: SocketAddr, batch: &mut [u8], datagram_bytes: usize) -> Option<Joined> {
    let (first, mut rest) = Run::split(from, batch, datagram_bytes)?;
    let Key { packet_bytes, stride, .. } = first.key;
    while !rest.is_empty() {
        let (run, after) = Run::split(from, rest, datagram_bytes)?;
        if run.key.packet_bytes != packet_bytes || run.key.stride != stride {
            return None;
        }
        rest = after;
    }
    let mut bytes = 0;
    for start in (HEADER_BYTES..batch.len()).step_by(datagram_bytes) {
        let payload_bytes = stride.min(packet_bytes - bytes % packet_bytes);
        batch.copy_within(start..start + payload_bytes, bytes);
        bytes += payload_bytes;
    }
    Some(Joined { bytes, packet_bytes })
}

/// A reassembled packet, or one in the making.
#[derive(Debug, Default)]
pub(super) struct Packet {
    pub(super) bytes: Vec<u8>,
    /// A router marked one of its fragments (ECN CE).
    pub(super) congested: bool,
}

#[derive(Debug)]
struct Partial {
    key: Key,
    /// One bit for each fragment that has not arrived.
    missing: u32,
    packet: Packet,
}

/// Joins the fragments that arrive at one socket, in any order.
#[derive(Debug, Default)]
pub(super) struct Reassembler {
    /// Oldest first.
    partials: VecDeque<Partial>,
    /// The last complete packet. The next one reuses its buffer, which is still in the cache.
    complete: Packet,
}

impl Reassembler {
    /// Takes a fragment, and returns the packet that it completes. A malformed fragment is dropped.
    pub(super) fn push(&mut self, from: SocketAddr, datagram: &[u8], congested: bool) -> Option<&Packet> {
        let Fragment { key, index, payload } = Fragment::parse(from, datagram)?;
        let at = self.partials.iter().rposition(|partial| partial.key == key).unwrap_or_else(|| self.begin(key));
        let partial = &mut self.partials[at];
        partial.packet.bytes[index * key.stride..][..payload.len()].copy_from_slice(payload);
        partial.packet.congested |= congested;
        partial.missing &= !(1 << index);
        if partial.missing != 0 {
            return None;
        }
        self.complete = self.partials.remove(at)?.packet;
        Some(&self.complete)
    }

    /// Adds an empty packet, and returns its position.
    fn begin(&mut self, key: Key) -> usize {
        let of_sender = |partial: &Partial| partial.key.from == key.from;
        if self.partials.iter().filter(|partial| of_sender(partial)).count() == PARTIALS_OF_SENDER_MAX {
            self.partials.iter().position(of_sender).and_then(|oldest| self.partials.remove(oldest));
        } else if self.partials.len() == PARTIALS_MAX {
            self.partials.pop_front();
        }
        let mut bytes = std::mem::take(&mut self.complete.bytes);
        bytes.resize(key.packet_bytes, 0);
        let missing = (1 << key.packet_bytes.div_ceil(key.stride)) - 1;
        self.partials.push_back(Partial { key, missing, packet: Packet { bytes, congested: false } });
        self.partials.len() - 1
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A short-header packet for a receiver that reassembles.
    pub(in crate::lane) fn packet(seed: u64, bytes: usize) -> Vec<u8> {
        let noise = (0..).flat_map(|i| millrace_types::sampling::mix((seed << 32) | i).to_le_bytes());
        [0x41].into_iter().chain(*b"MRid").chain(noise).take(bytes).collect()
    }

    fn fragments(packet: &[u8]) -> Vec<Vec<u8>> {
        let invitation = if packet.len() > SHORT_PACKET_BYTES_MAX { Invitation::Long } else { Invitation::Short };
        let (size, mut out) = (invitation.datagram_bytes(packet.len(), usize::MAX).unwrap(), Vec::new());
        split(packet, size, &mut out);
        out.chunks(size).map(<[u8]>::to_vec).collect()
    }

    fn sender(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    #[test]
    fn a_path_that_carries_a_packet_carries_every_smaller_one() {
        for (invitation, at_mtu_1500, at_mtu_9000) in
            [(Invitation::Short, 8724, 8952), (Invitation::Long, 31_988, LONG_PACKET_BYTES_MAX)]
        {
            let mut needed = SAFE_DATAGRAM_BYTES;
            for bytes in 21..65_000 {
                let size = invitation.datagram_bytes(bytes, usize::MAX).unwrap_or(bytes).max(SAFE_DATAGRAM_BYTES);
                let as_expected = (size <= 1472, size <= 8952) == (bytes <= at_mtu_1500, bytes <= at_mtu_9000);
                assert!(size >= needed && as_expected, "{bytes} bytes in datagrams of {size}");
                needed = size;
            }
        }
    }

    #[test]
    fn handshakes_and_packets_for_other_receivers_stay_whole() {
        for mut invitation in [Invitation::Short, Invitation::Long] {
            let mut ours = packet(1, 5000);
            ours[1..=invitation.cid_len()].copy_from_slice(&invitation.generate_cid());
            assert!(Invitation::of(&ours) == Some(invitation) && !is_fragment(&ours));
            assert!(ours[1..].starts_with(b"MRid"), "senders look for this");
            for (at, byte) in [(0, 0xc1), (4, 0)] {
                let mut other = ours.clone();
                other[at] = byte;
                assert_eq!(Invitation::of(&other), None);
            }
        }
    }

    #[test]
    fn the_header_is_as_the_protocol_says() {
        let mut packet = packet(1, 8709);
        packet[8701..].copy_from_slice(b"12345678");
        assert_eq!(fragments(&packet)[5][..HEADER_BYTES], *b"\x40MRfr12345678\x05\x22\xac\x05\x05");
    }

    #[test]
    fn fragments_may_be_reordered_repeated_and_mixed_with_another_senders() {
        let mut reassembler = Reassembler::default();
        for bytes in (1201..LONG_PACKET_BYTES_MAX).step_by(397).chain([SHORT_PACKET_BYTES_MAX, 31_988, LONG_PACKET_BYTES_MAX]) {
            let packet = packet(bytes as u64, bytes);
            let fragments = fragments(&packet);
            for fragment in fragments[1..].iter().rev().chain(&fragments[1..]) {
                assert!(reassembler.push(sender(1), fragment, true).is_none());
                assert!(reassembler.push(sender(2), fragment, false).is_none());
            }
            for (port, congested) in [(1, true), (2, false)] {
                let whole = reassembler.push(sender(port), &fragments[0], false).unwrap();
                assert_eq!((&whole.bytes, whole.congested), (&packet, congested));
            }
        }
        assert!(reassembler.partials.is_empty());
    }

    #[test]
    fn a_run_is_all_fragments_of_one_packet_in_order() {
        let (first, second) = (packet(1, 31_980), packet(2, 31_980));
        let (ours, others) = (fragments(&first), fragments(&second));
        let size = ours[0].len();
        let padded = |fragment: &Vec<u8>| [&fragment[..], &vec![0; size - fragment.len()]].concat();
        let batch = [ours.iter().flat_map(padded).collect(), others.concat()].concat();
        let mut rest = &batch[..];
        for packet in [first, second] {
            let (run, after) = Run::split(sender(1), rest, size).unwrap();
            let mut joined = vec![0; run.packet_bytes()];
            run.copy_to(&mut joined);
            assert!(joined == packet);
            rest = after;
        }
        assert!(rest.is_empty());

        let is_run = |fragments: &[Vec<u8>]| Run::split(sender(1), &fragments.concat(), size).is_some();
        assert!(is_run(&ours) && !is_run(&ours[1..]) && !is_run(&ours[..21]));
        let whole = [b"\x41", &ours[7][1..]].concat();
        for (at, other) in [(7, &others[7]), (7, &ours[6]), (7, &whole), (21, &ours[21][..100].to_vec())] {
            let mut changed = ours.clone();
            changed[at].clone_from(other);
            assert!(!is_run(&changed));
        }
    }

    #[test]
    fn only_whole_runs_of_one_size_are_joined_in_place() {
        let size = ETHERNET_DATAGRAM_BYTES;
        let batch_of = |packets: &[Vec<u8>]| {
            let mut batch = Vec::new();
            for packet in packets {
                split(packet, size, &mut batch);
            }
            batch
        };
        for bytes in [40, ETHERNET_STRIDE, ETHERNET_STRIDE + 1, 31_980, 31_988] {
            let packets = [packet(1, bytes), packet(2, bytes)];
            let mut batch = batch_of(&packets);
            let uneven = batch_of(&[packet(1, bytes), packet(2, bytes - 1)]);
            for other in [&uneven[..], &batch[..batch.len() - 1]] {
                let mut kept = other.to_vec();
                assert!(join_in_place(sender(1), &mut kept, size).is_none() && kept == other);
            }
            let joined = join_in_place(sender(1), &mut batch, size).unwrap();
            assert!(joined.packet_bytes == bytes && batch[..joined.bytes] == packets.concat());
        }
    }

    #[test]
    fn lost_fragments_take_bounded_memory_and_spare_other_senders() {
        let (mut reassembler, waiting) = (Reassembler::default(), fragments(&packet(0, 2000)));
        reassembler.push(sender(1), &waiting[0], false);
        for seed in 1..300 {
            reassembler.push(sender(2), &fragments(&packet(seed, 2000))[0], false);
        }
        assert_eq!(reassembler.partials.len(), 1 + PARTIALS_OF_SENDER_MAX);
        assert!(reassembler.push(sender(1), &waiting[1], false).is_some());
        for port in 0..1000 {
            reassembler.push(sender(port), &waiting[0], false);
        }
        assert_eq!(reassembler.partials.len(), PARTIALS_MAX);
    }

    #[test]
    fn malformed_fragments_are_dropped() {
        let (mut reassembler, good) = (Reassembler::default(), fragments(&packet(1, 8000)).remove(0));
        for bytes in 0..good.len() {
            assert!(reassembler.push(sender(1), &good[..bytes], false).is_none());
        }
        for (packet_bytes, stride, index) in
            [(0u16, 0u16, 0), (0, 9, 0), (9, 0, 0), (230, 10, 0), (60, 10, 6), (65_535, 65_535, 255)]
        {
            let bad = [&good[..13], &packet_bytes.to_le_bytes(), &stride.to_le_bytes(), &[index], &good[18..]].concat();
            assert!(reassembler.push(sender(1), &bad, false).is_none());
        }
        assert!(reassembler.partials.is_empty());
    }
}
