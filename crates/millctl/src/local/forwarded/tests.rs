//! Follows every flag of a node from each launcher's command line to its nodes'.

use std::collections::BTreeSet;
use std::path::Path;

use clap::CommandFactory;
use millrace_options::{NodeCommandLine, declarations};
use millrace_types::message::Role;

use super::*;
use crate::local::UpArgs;
use crate::local::model::Settings;
use crate::local::node_args::NodeArgs;
use crate::{Cli, LocalCommand};

const LAUNCHERS: [&str; 3] = ["serve m", "local up --model m", "join"];
/// A GPU node can apply every flag, and some flags need shared storage.
const CONTEXT: &str = "--device cuda:0 --kv-shared shared";
/// For each flag, one of these must be a valid value other than its default. `--kv-disk-size` and others are forwarded as bytes.
const VALUES: [&str; 11] = ["3", "32", "0.5", "never", "f32", "q8_0", "flash", "quic", "a=b", r#"{"a":1}"#, r#"{"method":"mtp"}"#];

fn node() -> Command {
    NodeCommandLine::augment_args(Command::new("node")).no_binary_name(true).args_override_self(true)
}

/// How a node reads `words`.
fn parsed(words: &[String]) -> Result<String, clap::Error> {
    let required = "--name=n --cluster=c --certs=pki --model=m --coordinators=127.0.0.1:1 --kv-disk=kv --kv-shared=shared";
    let matches = node().try_get_matches_from(required.split(' ').chain(words.iter().map(String::as_str)))?;
    Ok(format!("{:?}", NodeCommandLine::from_arg_matches(&matches)?))
}

/// A word that gives the flag to a node, and changes what that does.
fn sample(arg: &Arg) -> String {
    let (flag, default) = (format!("--{}", long(arg)), parsed(&[]).unwrap());
    let mut words = VALUES.iter().map(|value| format!("{flag}={value}")).chain([flag.clone()]);
    let has_effect = |word: &String| parsed(std::slice::from_ref(word)).is_ok_and(|parsed| parsed != default);
    words.find(has_effect).unwrap_or_else(|| panic!("add a value for {flag} to VALUES"))
}

fn decode_node(nodes: &NodeArgs) -> Vec<String> {
    nodes.flags(Path::new("/c"), &[(Role::Decode, "d")], None).unwrap().concat()
}

/// What the launcher gives a decode node besides its identity.
fn launch(launcher: &str, word: &str) -> Result<Vec<String>, clap::Error> {
    let line = format!("millctl {launcher} {CONTEXT} {word}");
    let up = |args: UpArgs| [Settings::of(&args, 2).node_flags(&args.model), decode_node(&args.nodes)].concat();
    Ok(match millrace_options::flags::try_parse_from::<Cli>(line.split_whitespace().map(Into::into).collect())?.0.command {
        crate::Command::Serve(args) => up(args.with_defaults()),
        crate::Command::Local(LocalCommand::Up(args)) => up(args),
        crate::Command::Join(args) => decode_node(&args.nodes),
        other => panic!("{other:?} launches no node"),
    })
}

#[test]
fn a_flag_that_was_not_given_is_left_to_the_node() {
    for launcher in LAUNCHERS {
        let words = launch(launcher, "").unwrap();
        let is_sent = |arg: &&Arg| words.iter().any(|word| word.split('=').next() == Some(&format!("--{}", long(arg))));
        // The copies of adapters are in the launcher's directory.
        assert_eq!(forwarded().filter(is_sent).map(long).collect::<Vec<_>>(), ["lora-cache-dir", "kv-shared"], "{launcher}");
    }
}

#[test]
fn the_lists_name_node_flags_and_no_launcher_has_a_name_twice() {
    for name in [OWNED, CLUSTER_WIDE, ADJUSTED].concat() {
        assert!(declarations().any(|arg| long(arg) == name), "a node has no --{name}");
    }
    let cli = Cli::command();
    for path in [&["serve"][..], &["local", "up"], &["join"]] {
        let launcher = path.iter().fold(&cli, |command, name| command.find_subcommand(name).unwrap());
        let (mut ids, mut names) = (BTreeSet::new(), BTreeSet::new());
        for arg in launcher.get_arguments() {
            assert!(ids.insert(arg.get_id()), "{path:?} has {} twice", arg.get_id());
            for name in arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default()) {
                assert!(names.insert(name), "{path:?} has --{name} twice");
            }
        }
    }
}

#[test]
fn lists_aliases_and_units_reach_the_node() {
    let words =
        launch("serve m", "--disable-fast-paths flash,graphs --rows 8 --speculative-tokens 2 --step_tokens 8K").unwrap().join(" ");
    for part in ["=flash --disable-fast-paths=graphs", "--max-num-seqs=8", "--speculative-tokens=2", "--step-tokens=8K"] {
        assert!(words.contains(part), "{words}");
    }
}

#[test]
fn a_step_must_hold_all_sequences() {
    for launcher in LAUNCHERS {
        let error = launch(launcher, "--max-num-seqs 64 --max-num-batched-tokens 32").unwrap_err();
        assert!(error.exit_code() == 2 && error.to_string().contains("32 is less than --max-num-seqs 64"), "{error}");
        assert!(launch(launcher, "--max-num-batched-tokens 32").is_ok());
    }
}

mod slow {
    use super::*;

    #[test]
    fn every_node_flag_is_forwarded_or_owned_by_each_launcher() {
        // `CONTEXT` has `--kv-shared`.
        let unowned = declarations().filter(|arg| !OWNED.contains(&long(arg)) && long(arg) != "kv-shared");
        for (arg, word) in unowned.map(|arg| (arg, sample(arg))) {
            for launcher in LAUNCHERS {
                let launched = launch(launcher, &word);
                if launcher == "join" && CLUSTER_WIDE.contains(&long(arg)) {
                    assert_eq!(launched.unwrap_err().kind(), ErrorKind::UnknownArgument, "join {word}");
                    continue;
                }
                let words = launched.unwrap_or_else(|error| panic!("{launcher} {word}: {error}"));
                assert!(parsed(&words).is_ok() && words.contains(&"--kv-shared=shared".into()), "{launcher} {word}: {words:?}");
                let own: Vec<_> = words.into_iter().filter(|given| given.split('=').next() == word.split('=').next()).collect();
                assert_eq!(parsed(&own).unwrap(), parsed(std::slice::from_ref(&word)).unwrap(), "{launcher} {word}");
            }
        }
    }
}
