//! Admits another host to a node. Its stream is already authenticated; this checks that it would compute the same model in the same way.

use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use super::link::{Frame, receive};
use super::message::Message;
use super::worker::Place;
use crate::startup::{self, Phase};

/// A follower speaks as soon as it has connected.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// The leader answers once it has downloaded and hashed the model.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(30 * 60);

type Terms = Vec<(String, String)>;

/// Waits for one follower of each other host, and gives `admitted` its index, its stream and this host's address. A follower that does
/// not fit is told why, and the wait goes on.
pub(super) fn accept(
    place: &Place<'_>,
    mut admitted: impl FnMut(usize, UnixStream, IpAddr) -> Result<(), String>,
) -> Result<(), String> {
    let (hosts, own) = (&place.topology.hosts, terms(place));
    let mut missing: Vec<usize> = (1..hosts.count).collect();
    while !missing.is_empty() {
        startup::enter(Phase::Hosts);
        tracing::info!(node_ranks = ?missing, "waiting for the other hosts");
        let (mut stream, address) = (hosts.connect)().map_err(|error| format!("waiting for --node-rank {missing:?}: {error}"))?;
        let Ok(Message::Hello { host, terms }) = receive(&mut stream, &|| HELLO_TIMEOUT) else { continue };
        let host = host as usize;
        let taken = || (!missing.contains(&host)).then(|| "another host has that --node-rank".to_owned());
        if let Some(reason) = difference(&own, &terms).or_else(taken) {
            let reason = format!("the leader refuses --node-rank {host}: {reason}");
            tracing::error!("{reason}");
            let _ = Frame::of(&Message::Failed(reason)).write(&mut stream);
        } else if Frame::of(&Message::Welcome).write(&mut stream).is_ok() {
            missing.retain(|other| *other != host);
            admitted(host, stream, address)?;
        }
    }
    Ok(())
}

/// Joins the leader. Returns the stream and this host's address.
pub(super) fn dial(place: &Place<'_>) -> Result<(UnixStream, IpAddr), String> {
    let hosts = &place.topology.hosts;
    let hello = Frame::of(&Message::Hello { host: hosts.index as u32, terms: terms(place) });
    startup::enter(Phase::Hosts);
    let (mut stream, address) = (hosts.connect)().map_err(|error| error.to_string())?;
    hello.write(&mut stream).map_err(|error| format!("greeting the leader: {error}"))?;
    match receive(&mut stream, &|| WELCOME_TIMEOUT).map_err(|lost| format!("the leader {lost}"))? {
        Message::Welcome => Ok((stream, address)),
        Message::Failed(reason) => Err(reason),
        _ => Err("the leader did not answer the greeting".into()),
    }
}

/// Flags come before the digests, which some of them change.
fn terms(Place { request, topology, checkpoint, device, .. }: &Place<'_>) -> Terms {
    startup::enter(Phase::Hash);
    let (parallel, compute) = (topology.parallel, request.compute);
    let digest = |bytes: [u8; 32]| data_encoding::HEXLOWER.encode(&bytes[..16]);
    let device = match (device.is_cuda(), request.has_device_pool()) {
        (true, _) => "cuda",
        (false, true) => "cpu with --libtorch-decoder",
        (false, false) => "cpu",
    };
    let terms = [
        ("version", env!("CARGO_PKG_VERSION").to_owned()),
        ("--nnodes", topology.hosts.count.to_string()),
        ("--tensor-parallel-size", parallel.tensor.to_string()),
        ("--pipeline-parallel-size", parallel.pipeline.to_string()),
        ("--data-parallel-size", parallel.data.to_string()),
        ("--enable-expert-parallel", parallel.expert.to_string()),
        ("--device", device.to_owned()),
        ("--dtype", request.model.dtype.as_str().to_owned()),
        ("--kv-dtype", request.kv_dtype().as_str().to_owned()),
        ("--block-tokens", request.model.block_tokens.to_string()),
        ("--weights", format!("{:?}", compute.weights)),
        ("--batch-invariant", compute.batch_invariant.to_string()),
        ("--libtorch-above", format!("{:?}", compute.switch)),
        ("--model (digest of the config)", digest(checkpoint.config_digest())),
        ("--model (digest of the weights)", digest(checkpoint.weights_digest())),
    ];
    terms.map(|(name, value)| (name.to_owned(), value)).into()
}

fn difference(leader: &Terms, follower: &Terms) -> Option<String> {
    leader.iter().find_map(|(name, value)| {
        let other = follower.iter().find(|(other, _)| other == name).map_or("absent", |(_, value)| value);
        (other != value).then(|| format!("its {name} is {other}, and the leader's is {value}"))
    })
}
