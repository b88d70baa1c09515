//! Refused at start: a process that cannot serve ends with an exit code other than 0 and says why, naming the object. A cluster that
//! refuses a node goes on.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::io::Read;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;

use millrace_e2e::cluster::{Cluster, Plan, lives};
use millrace_e2e::launch::Launch;
use millrace_e2e::process::{self, Ended};
use millrace_e2e::testbed::{CLUSTER, Testbed, peers, program};
use millrace_e2e::{WAIT_MAX, real_model, tiny_model};
use millrace_types::message::Role;

/// Certificates of a cluster that does not run, and room for spoiled models.
struct Scratch(Testbed);

impl Scratch {
    async fn new() -> Self {
        Self(Testbed::new().await)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path(name)
    }

    /// Starts a node of this cluster's certificates.
    async fn node(&self, kind: &str, model: &Path, more: &[&str]) -> Ended {
        let role = Role::parse(kind).unwrap();
        let launch = self.0.member(Launch::new(&program(role)), role, &format!("{kind}-0"));
        launch.words("--coordinators 1=127.0.0.1:1").flag("--model", model).args(more).run().await
    }

    async fn coordinator(&self, model: &Path, more: &[&str]) -> Ended {
        let launch = self.0.member(Launch::new("coordinator"), Role::Coordinator, "coordinator-1").flag("--dir", self.path("log"));
        let listen = (!more.contains(&"--listen")).then_some("--listen=127.0.0.1:0");
        launch.words("--id 1 --peers 1=127.0.0.1:1").flag("--model", model).args(listen).args(more).run().await
    }

    /// Starts a whole cluster of three processes.
    async fn up(&self, model: &Path, http: &str) -> Ended {
        let launch = Launch::new("millctl").words("local up --coordinators 1 --prefill 1 --decode 1").flag("--http", http);
        launch.flag("--model", model).flag("--dir", self.path("up")).run().await
    }

    /// A copy of the tiny model, to be spoiled.
    fn tiny(&self, name: &str) -> PathBuf {
        let to = self.path(name);
        fs::create_dir(&to).unwrap();
        for file in ["config.json", "model.safetensors"] {
            fs::copy(tiny_model().join(file), to.join(file)).unwrap();
        }
        to
    }

    /// The first bytes of the real model.
    fn beginning(&self, name: &str, bytes: u64) -> PathBuf {
        let to = self.path(name);
        let mut part = fs::File::open(real_model()).unwrap().take(bytes);
        std::io::copy(&mut part, &mut fs::File::create(&to).unwrap()).unwrap();
        to
    }
}

fn truncate(file: &Path, keep: impl Fn(u64) -> u64) {
    let bytes = fs::metadata(file).unwrap().len();
    fs::File::options().write(true).open(file).unwrap().set_len(keep(bytes)).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_model_that_cannot_be_served_is_refused_by_name() {
    let scratch = Scratch::new().await;
    let bloom = scratch.tiny("bloom");
    let config = r#"{"architectures": ["BloomForCausalLM"], "model_type": "bloom", "n_embed": 64, "n_head": 4, "n_layer": 3, "vocab_size": 300}"#;
    fs::write(bloom.join("config.json"), config).unwrap();
    let cut = scratch.tiny("cut");
    truncate(&cut.join("model.safetensors"), |bytes| bytes - 1000);
    let stump = scratch.tiny("stump");
    truncate(&stump.join("model.safetensors"), |_| 100);
    let broken = scratch.tiny("broken");
    fs::write(broken.join("config.json"), "{").unwrap();
    let header = scratch.beginning("header.gguf", 5000);
    let half = scratch.beginning("half.gguf", fs::metadata(real_model()).unwrap().len() / 2);
    let noise = scratch.path("noise.gguf");
    fs::write(&noise, [7; 4096]).unwrap();
    let cases: [(&Path, &[&str]); 8] = [
        (&bloom, &["config.json", "Bloom", "not supported"]),
        (&cut, &["model.safetensors"]),
        (&stump, &["model.safetensors"]),
        (&broken, &["config.json"]),
        (&header, &["header.gguf"]),
        (&half, &["half.gguf", "tensor"]),
        (&noise, &["noise.gguf", "GGUF"]),
        (Path::new("/nowhere"), &["/nowhere", "No such file"]),
    ];
    for (model, words) in cases {
        scratch.node("prefill", model, &[]).await.assert_refused(words);
        scratch.coordinator(model, &[]).await.assert_refused(words);
    }
    scratch.node("decode", &half, &[]).await.assert_refused(&["half.gguf", "tensor"]);
    let ended = scratch.up(&bloom, "127.0.0.1:0").await;
    assert!(ended.code.is_some_and(|code| code != 0) && ended.stderr.contains("Bloom"), "{ended:?}");
    assert!(!ended.stdout.contains("ready"), "{ended:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_a_port_in_use_is_refused_by_its_number() {
    let scratch = Scratch::new().await;
    let (udp, tcp) = (UdpSocket::bind("127.0.0.1:0").unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let (quic, http) = (udp.local_addr().unwrap().to_string(), tcp.local_addr().unwrap().to_string());
    let tiny = tiny_model();
    // A node sees it before it looks for its model, which may take minutes to load.
    for kind in ["prefill", "decode"] {
        scratch.node(kind, Path::new("/nowhere"), &["--listen", &quic]).await.assert_refused(&[&quic, "in use"]);
    }
    scratch.coordinator(&tiny, &["--listen", &quic]).await.assert_refused(&[&quic, "in use"]);
    scratch.coordinator(&tiny, &["--http", &http]).await.assert_refused(&[&http, "in use"]);
    let ended = scratch.up(&tiny, &http).await;
    assert!(ended.code.is_some_and(|code| code != 0) && ended.stderr.contains(&http), "{ended:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn arguments_and_certificates_that_do_not_fit_are_refused() {
    let scratch = Scratch::new().await;
    let tiny = tiny_model();
    let node = async |more: &[&str]| scratch.node("prefill", &tiny, &[&["--checksum-engine", "0"], more].concat()).await;
    let no_model = process::run("prefill-node", &["--name", "prefill-0"], WAIT_MAX).await;
    assert!(no_model.code == Some(2) && no_model.stderr.contains("--model"), "{no_model:?}");
    assert_eq!(node(&["--block-tokens", "17"]).await.code, Some(2));
    assert_eq!(node(&["--kv-blocks", "0"]).await.code, Some(2));
    assert_eq!(node(&["--listen", "nowhere"]).await.code, Some(2));
    let with_certs = |certs: PathBuf| {
        let line = format!("--name prefill-0 --cluster {CLUSTER} --coordinators 1=127.0.0.1:1 --model /no/model");
        Launch::new("prefill-node").words(&line).flag("--certs", certs).run()
    };
    with_certs(scratch.0.certs(Role::Decode, "decode-0")).await.assert_refused(&["certificate", "decode-0", "prefill-0"]);
    with_certs("/nowhere".into()).await.assert_refused(&["/nowhere"]);
}

#[test]
fn words_that_cannot_be_written_do_not_change_how_a_process_ends() {
    let node = ["--name", "p", "--cluster", "test", "--certs", "/nowhere", "--coordinators", "1=127.0.0.1:1", "--model", "m"];
    let down = ["local", "down", "--dir", "/nowhere"];
    for (program, args, code) in [("prefill-node", &node[..], 1), ("millctl", &down[..], 5)] {
        let full_disk = fs::File::options().write(true).open("/dev/full").unwrap();
        let status = Command::new(process::binary(program)).args(args).stderr(full_disk).status().unwrap();
        assert_eq!(status.code(), Some(code), "{program}");
    }
}

/// Joins a running cluster as `name`, with the certificate that it gave that name.
async fn join(cluster: &Cluster, name: &str, model: &Path, more: &[&str]) -> Ended {
    let file = cluster.file();
    let launch =
        Launch::new("prefill-node").args(["--name", name, "--cluster", &file.cluster]).flag("--certs", file.certs.join(name));
    let launch = launch.flag("--coordinators", peers(file.coordinators.iter().map(|replica| replica.quic))).flag("--model", model);
    launch.words("--checksum-engine 0").args(more).run().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_node_of_one_name_or_with_another_model_is_refused_and_the_cluster_goes_on() {
    let cluster = Cluster::start(Plan::checksum(100)).await;
    Launch::new("millctl")
        .words("certs issue --role prefill --name prefill-9")
        .flag("--dir", cluster.file().certs)
        .run()
        .await
        .ok();
    let other = cluster.scratch().join("other");
    fs::create_dir(&other).unwrap();
    fs::copy(tiny_model().join("config.json"), other.join("config.json")).unwrap();
    let mut weights = fs::read(tiny_model().join("model.safetensors")).unwrap();
    *weights.last_mut().unwrap() ^= 1;
    fs::write(other.join("model.safetensors"), weights).unwrap();
    let tiny = tiny_model();
    let (stranger, halved, eight) = tokio::join!(
        join(&cluster, "prefill-9", &other, &["--dtype", "f32"]),
        join(&cluster, "prefill-9", &tiny, &["--dtype", "bf16"]),
        join(&cluster, "prefill-9", &tiny, &["--dtype", "f32", "--kv-dtype", "int8"]),
    );
    stranger.assert_refused(&["weights"]);
    halved.assert_refused(&["kv_dtype"]);
    eight.assert_refused(&["kv_dtype"]);
    let before = cluster.rests().await;
    join(&cluster, "prefill-1", &tiny, &["--dtype", "f32"]).await.assert_refused(&["prefill-1", "live process"]);
    assert_eq!(lives(&cluster.rests().await), lives(&before), "the members are the same");
}
