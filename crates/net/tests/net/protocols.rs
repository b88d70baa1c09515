//! Processes of different protocols refuse each other before any frame, and both learn why.

use std::sync::Arc;

use millrace_net::endpoint::{CloseCode, ConnectError, Target};
use millrace_net::link::{Link, LinkError};
use millrace_net::pki::{ALPN, TLS_NAME};
use millrace_types::message::Role;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};

use crate::common::{World, hello, target};

const STEP: &str = "stop all processes, then start the new release on the same directories (see `millctl docs upgrades`)";
/// What a process of protocol 9 says when it closes a connection.
const LATER_REASON: &str = "your protocol is millrace/8, but release 1.0.0 speaks only millrace/9";

/// The endpoint of a coordinator that offers the protocols from `newest` down to 2, as every release does.
fn other_release(world: &World, newest: u8) -> (quinn::Endpoint, Target) {
    let identity = world.identity(Role::Coordinator, "other");
    let names: Vec<Vec<u8>> = (2..=newest).rev().map(|protocol| format!("millrace/{protocol}").into_bytes()).collect();

    let mut server_tls = identity.server_tls(ALPN).unwrap();
    server_tls.alpn_protocols.clone_from(&names);
    let server = quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(server_tls).unwrap()));
    let mut client_tls = identity.client_tls(ALPN).unwrap();
    client_tls.alpn_protocols = names;
    let client = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(client_tls).unwrap()));

    let mut endpoint = quinn::Endpoint::server(server, "127.0.0.1:0".parse().unwrap()).unwrap();
    endpoint.set_default_client_config(client);
    let target = Target { addr: endpoint.local_addr().unwrap(), role: Role::Coordinator, name: None };
    (endpoint, target)
}

fn assert_names_both_and_the_step(text: &str, older: u8) {
    for words in [format!("protocol is millrace/{older}").as_str(), "speaks only millrace/8", STEP] {
        assert!(text.contains(words), "{text}");
    }
}

#[tokio::test]
async fn a_caller_of_an_earlier_protocol_is_refused_and_told_why() {
    let world = World::new();
    let ours = world.endpoint(Role::Coordinator, "c1");
    for older in [2, 6, 7] {
        let (theirs, _) = other_release(&world, older);
        let call = async { theirs.connect(target(&ours).addr, TLS_NAME).unwrap().await.unwrap().closed().await };
        let accept = async { ours.accept().await.unwrap().finish().await.unwrap_err() };
        let (told, error) = tokio::join!(call, accept);

        assert!(matches!(&error, ConnectError::OtherProtocol { peer, .. } if peer.name == "other"), "{error}");
        assert_names_both_and_the_step(&error.to_string(), older);
        assert_names_both_and_the_step(&told.to_string(), older);
    }
}

#[tokio::test]
async fn a_dialed_peer_of_an_earlier_protocol_gets_no_frame_and_is_told_why() {
    let world = World::new();
    let ours = world.endpoint(Role::Prefill, "p1");
    let (theirs, whom) = other_release(&world, 7);
    let greeting = hello(&ours);
    let accept = async { theirs.accept().await.unwrap().await.unwrap().accept_bi().await.unwrap_err() };
    let (dialed, told) = tokio::join!(Link::dial(&ours, &whom, &greeting), accept);

    let error = dialed.unwrap_err();
    assert!(matches!(error, LinkError::Connect(ConnectError::OtherProtocol { .. })), "{error}");
    assert_names_both_and_the_step(&error.to_string(), 7);
    assert_names_both_and_the_step(&told.to_string(), 7);
}

#[tokio::test]
async fn the_refusal_by_a_later_protocol_reaches_the_operator() {
    let world = World::new();
    let ours = world.endpoint(Role::Prefill, "p1");
    let (theirs, whom) = other_release(&world, 9);
    let greeting = hello(&ours);
    let refuse = async {
        let connection = theirs.accept().await.unwrap().await.unwrap();
        connection.close((CloseCode::OtherProtocol as u32).into(), LATER_REASON.as_bytes());
    };
    let (dialed, ()) = tokio::join!(Link::dial(&ours, &whom, &greeting), refuse);

    let error = dialed.unwrap_err();
    assert!(matches!(error, LinkError::Connect(ConnectError::OtherProtocol { .. })), "{error}");
    assert!(error.to_string().contains(LATER_REASON), "{error}");
}
