//! KV pages through shared memory between two nodes of one host, and over QUIC whenever that cannot be had.

use std::path::Path;

use bytes::Bytes;
use millrace_net::cells::{CellsError, CellsReader};
use millrace_net::endpoint::Endpoint;
use millrace_net::frame::encode_cells_header;
use millrace_net::link::{Link, LinkReceiver};
use millrace_types::ids::{AttemptId, Generation};
use millrace_types::message::{CellsHeader, Role};

use crate::common::{World, noise, pair, until, with_lanes};

/// No multiple of a slot, so that cells cross the ends of slots.
const CELL_BYTES: usize = 50_000;
/// A ring of one data connection holds four such streams.
const STREAM_CELLS: usize = 40;

/// How a node shares memory: not at all, through abstract sockets, or through a directory.
type Sharing<'a> = Option<Option<&'a Path>>;

struct Linked {
    dialer: Link,
    acceptor: Link,
    _kept: ([Endpoint; 2], [LinkReceiver; 2]),
}

async fn linked(sharing: [Sharing<'_>; 2]) -> Linked {
    let world = World::new();
    let ends = [(Role::Prefill, "p1"), (Role::Decode, "d1")].map(|(role, name)| world.endpoint_with(role, name, with_lanes(1)));
    for (end, sharing) in ends.iter().zip(sharing) {
        if let Some(dir) = sharing {
            end.share_memory(dir.map(Path::to_owned)).unwrap();
        }
    }
    let ((dialer, first), (acceptor, second)) = pair(&ends[0], &ends[1]).await;
    Linked { dialer, acceptor, _kept: (ends, [first, second]) }
}

fn header(first_block: usize, cells: usize) -> CellsHeader {
    let (block, blocks) = (first_block as u32, cells as u32);
    let attempt = AttemptId::default();
    CellsHeader { attempt, generation: Generation(1), layer: 0, layers: 1, block, blocks, digests: vec![0; cells] }
}

/// The bytes of so many cells. Their period is a prime, so no two cells or slots are alike.
fn pattern(cells: usize) -> Bytes {
    let mut bytes = noise(7, 4099).repeat(cells * CELL_BYTES / 4099 + 1);
    bytes.truncate(cells * CELL_BYTES);
    bytes.into()
}

fn cells_of(bytes: &Bytes) -> Vec<Bytes> {
    bytes.chunks(CELL_BYTES).map(|cell| bytes.slice_ref(cell)).collect()
}

/// Sends streams of so many cells, checks every byte, and gives the share of the bytes that QUIC has carried, MTU probes included.
async fn transfer(from: &Link, to: &Link, streams: usize, cells: usize) -> f64 {
    let sent = pattern(streams * cells);
    let lane = from.wait_for_lane().await.unwrap();
    let before = lane.quic.stats().udp_tx.bytes;
    let send = async {
        for (index, payload) in cells_of(&sent).chunks(cells).enumerate() {
            lane.send_cells(&header(index * cells, cells), payload.to_vec(), 0).await.unwrap();
        }
    };
    let receive = async {
        let mut received = vec![0; sent.len()];
        for _ in 0..streams {
            let mut reader = CellsReader::accept(to.accept_cells().await.unwrap(), CELL_BYTES).await.unwrap();
            while let Some(cell) = reader.next_cell().await.unwrap() {
                cell.copy_to(&mut received[cell.block as usize * CELL_BYTES..][..CELL_BYTES]);
            }
        }
        received
    };

    let ((), received) = tokio::join!(send, receive);
    assert!(received == sent, "bytes differ");
    (lane.quic.stats().udp_tx.bytes - before) as f64 / sent.len() as f64
}

#[tokio::test]
async fn pages_cross_in_both_directions_without_quic() {
    let dir = tempfile::tempdir().unwrap();
    for sockets in [None, Some(dir.path())] {
        let Linked { dialer, acceptor, .. } = &linked([Some(sockets); 2]).await;
        assert!(dialer.shares_memory() && acceptor.shares_memory());
        assert!(transfer(dialer, acceptor, 10, STREAM_CELLS).await < 0.05);
        assert!(transfer(acceptor, dialer, 10, STREAM_CELLS).await < 0.05);
    }
    until(|| dir.path().read_dir().unwrap().next().is_none()).await;
}

#[tokio::test]
async fn nodes_that_do_not_meet_on_a_socket_use_quic() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [here, there] = dirs.each_ref().map(|dir| Some(Some(dir.path())));
    for sharing in [[Some(None), None], [None, Some(None)], [here, there], [here, Some(None)]] {
        let Linked { dialer, acceptor, .. } = &linked(sharing).await;
        assert!(!dialer.shares_memory() && !acceptor.shares_memory());
        assert!(transfer(dialer, acceptor, 1, 2).await > 1.0);
    }
}

#[tokio::test]
async fn a_stream_that_is_larger_than_the_ring_takes_quic() {
    let Linked { dialer, acceptor, .. } = &linked([Some(None); 2]).await;
    assert!(transfer(dialer, acceptor, 1, 5 * STREAM_CELLS).await > 1.0);
}

#[tokio::test]
async fn a_place_is_kept_until_its_stream_is_dropped_or_the_link_ends() {
    let Linked { dialer, acceptor, .. } = &linked([Some(None); 2]).await;
    let (lane, header) = (dialer.lane().unwrap(), header(0, STREAM_CELLS));
    let sent = pattern(STREAM_CELLS);
    let send = || lane.send_cells(&header, cells_of(&sent), 0);
    for _ in 0..4 {
        send().await.unwrap();
    }
    let mut unread = Vec::new();
    for _ in 0..4 {
        unread.push(acceptor.accept_cells().await.unwrap());
    }
    assert!(tokio::time::timeout(std::time::Duration::from_millis(50), send()).await.is_err(), "the ring is full");

    unread.pop();
    send().await.unwrap();
    assert!(!sent.is_unique());
    acceptor.close("the receiver leaves");
    until(|| sent.is_unique()).await;
}

#[tokio::test]
async fn an_announcement_that_makes_no_sense_ends_only_its_stream() {
    let Linked { dialer, acceptor, .. } = &linked([Some(None); 2]).await;
    let frame = encode_cells_header(&header(0, 2)).unwrap();
    let announce = |mask: u128, rest: &[u8]| [b"MRrg", &mask.to_le_bytes()[..], rest].concat();
    let streams =
        [announce(0, &frame), announce(1, &frame), announce(u128::MAX, &frame), announce(3, b"no frame"), b"MRrg\x03".into()];
    for bytes in streams {
        let mut stream = dialer.lane().unwrap().quic.open_uni().await.unwrap();
        stream.write_all(&bytes).await.unwrap();
        stream.finish().unwrap();
        let refused = CellsReader::accept(acceptor.accept_cells().await.unwrap(), CELL_BYTES).await;
        assert!(matches!(refused, Err(CellsError::Count { .. } | CellsError::Frame(_))));
    }
    assert!(transfer(dialer, acceptor, 10, STREAM_CELLS).await < 0.05);
}

#[tokio::test]
async fn a_directory_in_which_no_socket_can_be_bound_is_refused() {
    let endpoint = World::new().endpoint(Role::Decode, "d1");
    assert!(endpoint.share_memory(Some("/nowhere/sockets".into())).is_err());
}
