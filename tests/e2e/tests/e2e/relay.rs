//! The relays do to packets what they are told, and count what they lose.
#![allow(clippy::unwrap_used)]

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use millrace_e2e::relay::{Listens, Relays, Way};
use millrace_e2e::{WAIT_MAX, eventually, turns};
use millrace_types::message::Role;
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout};

const WAY: Way = Way { from: Role::Prefill, to: Role::Decode };
/// Packets on loopback are there at once; this long without one means that there is none.
const NOTHING: Duration = Duration::from_millis(200);

/// Two sockets that are processes to the relays: `from` dials `to` at its door.
async fn pair() -> (UdpSocket, UdpSocket, Relays) {
    let bind = || UdpSocket::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    let (from, to) = (bind().await.unwrap(), bind().await.unwrap());
    let listens = |kind, socket: &UdpSocket| Listens { kind, links: socket.local_addr().unwrap(), lanes: None };
    let ends = [listens(WAY.from, &from), listens(WAY.to, &to)];
    let relays = Relays::start(&ends).await.unwrap();
    from.connect(relays.door(1)).await.unwrap();
    (from, to, relays)
}

/// The next packet's first byte, and where an answer goes.
async fn next(socket: &UdpSocket) -> (u8, SocketAddr) {
    let mut buffer = [0; 8];
    let (_, source) = timeout(WAIT_MAX, socket.recv_from(&mut buffer)).await.expect("a packet").unwrap();
    (buffer[0], source)
}

/// Whether no packet comes.
async fn silent(socket: &UdpSocket) -> bool {
    timeout(NOTHING, socket.recv_from(&mut [0; 8])).await.is_err()
}

/// Waits until so many packets to or from each process were lost.
async fn until_lost(relays: &Relays, lost: [u64; 2]) {
    eventually("they are lost and counted", WAIT_MAX, async || match [relays.dropped(0), relays.dropped(1)] {
        dropped if dropped == lost => Ok(()),
        dropped => Err(format!("{dropped:?} of {lost:?}")),
    })
    .await;
}

#[tokio::test]
async fn packets_go_both_ways_and_in_order() {
    let _turn = turns::shared().await;
    let (from, to, _relays) = pair().await;
    for n in 0..20 {
        from.send(&[n]).await.unwrap();
    }
    for n in 0..20 {
        let (got, source) = next(&to).await;
        assert_eq!(got, n);
        to.send_to(&[100 + n], source).await.unwrap();
    }
    for n in 0..20 {
        assert_eq!(next(&from).await.0, 100 + n);
    }
}

#[tokio::test]
async fn ci_what_is_held_comes_later_and_what_is_cut_off_is_lost_and_counted() {
    let _turn = turns::shared().await;
    let (from, to, relays) = pair().await;
    relays.set(|weather| weather.held = vec![WAY]);
    from.send(&[1]).await.unwrap();
    assert!(silent(&to).await, "it is held");
    relays.set(|weather| weather.held.clear());
    assert_eq!(next(&to).await.0, 1);
    relays.set(|weather| weather.cut = vec![0]);
    from.send(&[2]).await.unwrap();
    until_lost(&relays, [1, 1]).await;
    relays.set(|weather| weather.cut.clear());
    from.send(&[3]).await.unwrap();
    assert_eq!(next(&to).await.0, 3, "what was lost stays lost");
}

#[tokio::test]
async fn packets_take_their_time_and_change_places() {
    let _turn = turns::shared().await;
    let (from, to, relays) = pair().await;
    let delay = NOTHING / 4;
    relays.set(|weather| weather.delay = vec![(WAY, delay)]);
    let sent = Instant::now();
    from.send(&[1]).await.unwrap();
    assert_eq!(next(&to).await.0, 1);
    assert!(sent.elapsed() >= delay, "{:?}", sent.elapsed());
    relays.set(|weather| weather.swap_one_in = 1);
    for n in 2..4 {
        from.send(&[n]).await.unwrap();
    }
    assert_eq!((next(&to).await.0, next(&to).await.0), (3, 2));
}

#[tokio::test]
async fn ports_for_kv_have_a_door_of_their_own_and_can_be_lost_alone() {
    let _turn = turns::shared().await;
    let bind = || UdpSocket::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    let sockets = [bind().await.unwrap(), bind().await.unwrap(), bind().await.unwrap(), bind().await.unwrap()];
    let [from, from_lane, to, to_lane] = &sockets;
    let listens = |kind, links: &UdpSocket, lanes: &UdpSocket| Listens {
        kind,
        links: links.local_addr().unwrap(),
        lanes: lanes.local_addr().ok(),
    };
    let relays = Relays::start(&[listens(WAY.from, from, from_lane), listens(WAY.to, to, to_lane)]).await.unwrap();
    from.connect(relays.door(1)).await.unwrap();
    from_lane.connect(relays.lanes_door(1).unwrap()).await.unwrap();
    let say = async |n: u8| {
        from.send(&[n]).await.unwrap();
        from_lane.send(&[n]).await.unwrap();
    };
    say(1).await;
    assert_eq!((next(to).await.0, next(to_lane).await.0), (1, 1));
    relays.set(|weather| weather.lanes_lost = true);
    say(2).await;
    assert_eq!(next(to).await.0, 2);
    // Who sent it is known by its port for KV too.
    until_lost(&relays, [1, 1]).await;
    relays.set(|weather| (weather.lanes_lost, weather.cut) = (false, vec![1]));
    say(3).await;
    until_lost(&relays, [3, 3]).await;
    assert!(silent(to).await && silent(to_lane).await, "what is lost does not come");
}
