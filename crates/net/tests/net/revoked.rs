//! A revoked node loses its links to coordinators and to other nodes, and gets no new ones.

use millrace_net::endpoint::Endpoint;
use millrace_net::link::{ClosedKind, Link, LinkReceiver};
use millrace_types::message::{Frame, Role};

use crate::common::{World, hello, meet};

/// The dialer's end and the acceptor's, or the dialer's error.
async fn link(a: &Endpoint, b: &Endpoint) -> Result<[(Link, LinkReceiver); 2], String> {
    let (dialed, accepted) = meet(a, b, &hello(a), &hello(b)).await;
    Ok([dialed.map_err(|error| error.to_string())?, accepted.map_err(|error| error.to_string())?])
}

#[tokio::test]
async fn coordinators_and_nodes_shut_a_revoked_node_out_until_a_later_list() {
    let world = World::new();
    let [current, lagging] = ["c1", "c2"].map(|name| world.endpoint(Role::Coordinator, name));
    let (honest, revoked) = (world.endpoint(Role::Decode, "d1"), world.endpoint(Role::Prefill, "p1"));
    let [(_, mut hearing), (telling, _told)] = link(&honest, &current).await.unwrap();
    let ([(uplink, _a), _b], [(peer, _c), _d]) = (link(&revoked, &current).await.unwrap(), link(&revoked, &honest).await.unwrap());
    let lane = peer.lane().unwrap();
    let heard = tokio::spawn(async move { (hearing.receive().await, hearing) });

    current.set_revoked(10, ["p1".into()].into());
    let closed = uplink.closed().await;
    assert!(closed.kind == ClosedKind::Refused && closed.reason.contains("p1 is revoked"), "{closed}");
    peer.closed().await;
    lane.quic.closed().await;
    telling.send_frame(&Frame::Ping).unwrap();
    let (first, mut hearing) = heard.await.unwrap();
    assert_eq!(first, Some(Frame::Ping), "the list is not passed on");

    lagging.set_revoked(9, [].into());
    let [(_, mut stale), (old, _e)] = link(&honest, &lagging).await.unwrap();
    sync(&old, &mut stale).await;
    for (a, b) in [(&revoked, &current), (&revoked, &honest), (&honest, &revoked)] {
        let error = link(a, b).await.unwrap_err();
        assert!(error.contains("the certificate of p1 is revoked"), "{error}");
    }

    current.set_revoked(11, [].into());
    sync(&telling, &mut hearing).await;
    assert!(link(&revoked, &current).await.is_ok() && link(&revoked, &honest).await.is_ok());
}

/// Returns when `receiver` has the newest list of `link`. The test has one thread, so the list is sent during the first ping.
async fn sync(link: &Link, receiver: &mut LinkReceiver) {
    for _ in 0..2 {
        link.send_frame(&Frame::Ping).unwrap();
        assert_eq!(receiver.receive().await, Some(Frame::Ping));
    }
}
