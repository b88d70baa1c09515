//! A fetch over loopback from sources that send wrong bytes or die.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::hub::peers::{Holder, PIECE_BYTES};
use millrace_types::ids::{Epoch, NodeId};
use millrace_types::layout::KvDtype;
use millrace_types::message::{Frame, LinkPurpose, Role, WEIGHTS_MANIFEST};
use tokio::sync::Barrier;

use super::fetch::WINDOW_PIECES;
use super::offer::send_piece;
use super::*;
use crate::serve::testing::endpoint;
use millrace_net::link::Link;
use millrace_net::pki::Authority;

/// Pieces of weights: more than two sources are asked for at once.
const PIECES: usize = 2 * WINDOW_PIECES + 2;

#[derive(Clone, Copy, PartialEq)]
enum Conduct {
    Honest,
    FlipsABit,
    /// Closes its endpoint once the receiver has stored so many pieces.
    DiesAfter(usize),
}

struct Cluster {
    dir: tempfile::TempDir,
    authority: Authority,
    model: Checkpoint,
}

impl Cluster {
    /// The tiny model, with a second shard that no layer reads.
    fn new() -> Self {
        let (dir, bytes) = (tempfile::tempdir().unwrap(), (PIECES - 1) * PIECE_BYTES);
        let tiny = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/tiny-llama-gqa-tied");
        std::fs::copy(tiny.join("config.json"), dir.path().join("config.json")).unwrap();
        std::fs::copy(tiny.join("model.safetensors"), dir.path().join("a.safetensors")).unwrap();
        let header = format!(r#"{{"pad":{{"dtype":"F32","shape":[{}],"data_offsets":[0,{bytes}]}}}}"#, bytes / 4);
        let shard = [&(header.len() as u64).to_le_bytes(), header.as_bytes(), &vec![7; bytes]].concat();
        std::fs::write(dir.path().join("b.safetensors"), shard).unwrap();
        let index = r#"{"weight_map":{"model.norm.weight":"a.safetensors","pad":"b.safetensors"}}"#;
        std::fs::write(dir.path().join("model.safetensors.index.json"), index).unwrap();
        let (authority, model) =
            (Authority::create(&dir.path().join("ca"), "demo").unwrap(), Checkpoint::open(dir.path()).unwrap());
        Self { dir, authority, model }
    }

    /// A source, and the count of the pieces of weights that it was asked for. It sends none of them before `together` lets it.
    fn source(&self, name: &str, conduct: Conduct, together: &Arc<Barrier>) -> (WeightsSource, Arc<AtomicUsize>) {
        let own = endpoint(&self.authority, self.dir.path(), Role::Decode, name);
        let source = WeightsSource::new(name.into(), Epoch(1), Role::Decode, own.local_addr().unwrap().to_string());
        let hello = Hello {
            cluster: "demo".into(),
            name: name.into(),
            instance: 1,
            node: NodeId(1),
            epoch: Epoch(1),
            model: None,
            purpose: LinkPurpose::Main,
        };
        let (holder, asked, together) = (Holder::open(&self.model).unwrap(), Arc::new(AtomicUsize::new(0)), together.clone());
        let count = asked.clone();
        tokio::spawn(async move {
            let (link, mut receiver) = Link::accept(own.accept().await.unwrap().finish().await.unwrap(), &hello).await.unwrap();
            while let Some(Frame::WeightsRead(piece)) = receiver.receive().await {
                let mut bytes = if piece == WEIGHTS_MANIFEST { holder.manifest(1) } else { holder.read(piece) }.unwrap();
                if (piece as usize) < PIECES {
                    let earlier = count.fetch_add(1, SeqCst);
                    if earlier == 0 {
                        together.wait().await;
                    }
                    bytes[9] ^= u8::from(conduct == Conduct::FlipsABit);
                    match conduct {
                        // Each request beyond the window follows a stored piece.
                        Conduct::DiesAfter(stored) if earlier + 1 == WINDOW_PIECES + stored => return own.close("killed").await,
                        Conduct::DiesAfter(stored) if earlier >= stored => continue,
                        _ => {}
                    }
                }
                let _ = send_piece(&link, piece, bytes.into()).await;
            }
        });
        (source, asked)
    }

    fn fetcher(&self) -> Fetcher {
        let mut hub = Hub::from_env();
        hub.cache = Some(self.dir.path().join("cache"));
        let (own, hello) =
            (endpoint(&self.authority, self.dir.path(), Role::Prefill, "new"), Hello::for_weights("demo".into(), "new".into(), 1));
        Fetcher::new(own, hello, (hub, HfOverrides::default()), watch::Sender::default())
    }

    fn offered(&self, sources: &[&WeightsSource]) -> Offered {
        let identity = self.model.identity("m", KvDtype::F32, 16);
        let (agreed, sources) = (Agreed::new(identity.weights, identity.tokenizer), sources.iter().copied().cloned().collect());
        Offered { model: "m".into(), id: ModelId::of_cluster("m", &agreed), agreed, sources }
    }

    fn assert_is_the_model(&self, path: Option<PathBuf>) {
        assert_eq!(Checkpoint::open(&path.unwrap()).unwrap().fingerprint(), self.model.fingerprint());
    }
}

#[tokio::test]
async fn sources_send_at_once_and_one_with_wrong_bytes_is_avoided() {
    let (cluster, together) = (Cluster::new(), Arc::new(Barrier::new(3)));
    let [(wrong, asked_of_wrong), (a, asked_of_a), (b, asked_of_b)] =
        [("wrong", Conduct::FlipsABit), ("a", Conduct::Honest), ("b", Conduct::Honest)]
            .map(|(name, conduct)| cluster.source(name, conduct, &together));
    let mut fetcher = cluster.fetcher();
    cluster.assert_is_the_model(fetcher.fetch(&cluster.offered(&[&wrong, &a, &b])).await.unwrap());
    assert_eq!([&wrong, &a, &b].map(|source| fetcher.may_try(source)), [false, true, true]);
    assert!((1..=WINDOW_PIECES).contains(&asked_of_wrong.load(SeqCst)));
    assert_eq!(asked_of_a.load(SeqCst) + asked_of_b.load(SeqCst), PIECES);
}

#[tokio::test]
async fn what_a_dead_source_has_sent_is_not_fetched_again() {
    let (cluster, alone) = (Cluster::new(), Arc::new(Barrier::new(1)));
    let [(first, _), (second, _), (last, asked_of_last)] =
        [("first", Conduct::DiesAfter(3)), ("second", Conduct::DiesAfter(2)), ("last", Conduct::Honest)]
            .map(|(name, conduct)| cluster.source(name, conduct, &alone));
    let mut fetcher = cluster.fetcher();
    for source in [&first, &second] {
        assert_eq!(fetcher.fetch(&cluster.offered(&[source])).await.unwrap(), None);
    }
    cluster.assert_is_the_model(fetcher.fetch(&cluster.offered(&[&last])).await.unwrap());
    assert_eq!(asked_of_last.load(SeqCst), PIECES - 5);
}

#[tokio::test]
async fn another_source_takes_over_from_one_that_dies() {
    let (cluster, together) = (Cluster::new(), Arc::new(Barrier::new(2)));
    let [(dying, _), (other, asked_of_other)] = [("dying", Conduct::DiesAfter(0)), ("other", Conduct::Honest)]
        .map(|(name, conduct)| cluster.source(name, conduct, &together));
    cluster.assert_is_the_model(cluster.fetcher().fetch(&cluster.offered(&[&dying, &other])).await.unwrap());
    assert_eq!(asked_of_other.load(SeqCst), PIECES);
}

#[tokio::test]
async fn only_a_source_of_the_wanted_commit_and_quantization_is_used() {
    let (fetcher, [old, new]) = (Cluster::new().fetcher(), ["a", "b"].map(|digit| digit.repeat(40)));
    let mut answer = WeightsAnswer { digests: Some(([1; 32], [2; 32])), ..WeightsAnswer::default() };
    for (name, origin) in [("local", String::new()), ("old", format!("o/m@{old}")), ("gguf", format!("o/m:m-Q8_0@{old}"))] {
        answer.sources.push(WeightsSource::new(name.into(), Epoch(1), Role::Decode, String::new()));
        answer.sources.last_mut().unwrap().origin = origin;
    }
    let names = |wanted: Wanted| {
        let sources = wanted.offered(&answer, &fetcher).into_iter().flat_map(|offered| offered.sources);
        sources.map(|source| source.name).collect::<Vec<_>>().join(",")
    };
    let id = |id: &str, commit: Option<&String>| names(Wanted::Id { id: id.parse().unwrap(), commit: commit.cloned() });
    assert_eq!(names(Wanted::Cluster), "local,old,gguf");
    assert_eq!([id("o/m", Some(&old)), id("o/m", None), id("o/m:q8_0", None)], ["old", "old", "gguf"]);
    assert_eq!([id("o/m", Some(&new)), id("o/m@v2", None), id("o/m:Q4_0", None), id("o/other", None)], [""; 4]);
}

#[tokio::test]
async fn another_zone_is_used_only_without_a_source_in_this_one() {
    let fetcher = Cluster::new().fetcher();
    let mut answer = WeightsAnswer { digests: Some(([1; 32], [2; 32])), ..WeightsAnswer::default() };
    for (name, is_far, used) in [("far", true, "far"), ("near", false, "near")] {
        answer.sources.push(WeightsSource::new(name.into(), Epoch(1), Role::Decode, String::new()));
        answer.sources.last_mut().unwrap().is_far = is_far;
        let sources = Wanted::Cluster.offered(&answer, &fetcher).unwrap().sources;
        assert_eq!(Vec::from_iter(sources.iter().map(|source| &source.name)), [used]);
    }
}
