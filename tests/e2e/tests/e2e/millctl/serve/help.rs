//! The help of every command is in the field's words and fits the terminal, and every program has completions.

use millrace_e2e::process::binary;

use super::Machine;

const PROGRAMS: [&str; 6] = ["millctl", "coordinator", "prefill-node", "decode-node", "millproxy", "millload"];
/// The older names of ARCHITECTURE.md that have no other meaning in help, and words of the same kind. A plural counts too.
const PRIVATE: &str = "hand-over front ticket objective doubt lane cell holder room row answer draw drawn turned product \
    team incarnation shipment door harm cure time-out nobody somebody everybody vouch vouche";
/// `whole` and `split` are private only as names of routing policies and outcomes.
const PRIVATE_PHRASES: [&str; 5] = ["route whole", "route split", "split, whole", "under split", "not whole"];
/// More options than this need headings.
const OPTIONS_MAX: usize = 20;
/// The commands that take a node's flags.
const RUN_NODES: [(&str, &str); 5] =
    [("millctl", "serve"), ("millctl", "local up"), ("millctl", "join"), ("prefill-node", ""), ("decode-node", "")];
/// Flags that size one thing. The first is the one to use.
const ALTERNATIVES: [&[&str]; 3] = [
    &["--kv-cache-size", "--kv-blocks", "--kv-cache-memory-bytes", "--gpu-memory-utilization"],
    &["--step-tokens", "--prompt-step-ms", "--max-num-batched-tokens"],
    &["--speculative-config", "--speculative-tokens", "--draft-model"],
];

/// What `program` prints into a pipe, with `COLUMNS` set to `columns`.
async fn help_of(machine: &Machine, program: &str, line: &str, columns: Option<usize>) -> String {
    let mut command = machine.command(&binary(program), line);
    let output = command.envs(columns.map(|columns| ("COLUMNS", columns.to_string()))).output().await.unwrap();
    assert!(output.status.success(), "{program} {line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The long flags that `help` describes.
fn flags(help: &str) -> Vec<&str> {
    let entries = help.lines().filter(|line| line.starts_with("      --") || line.starts_with("  -"));
    entries.filter_map(|line| line.split(' ').find(|word| word.starts_with("--"))).collect()
}

/// The indented lines after the first line that starts with `title`, up to one that is indented no more than that.
fn below(help: &str, title: &str) -> String {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let lines = help.lines().skip_while(|line| !line.starts_with(title)).skip(1);
    lines.take_while(|line| line.is_empty() || indent(line) > indent(title)).collect::<Vec<_>>().join("\n")
}

/// The path and the `--help` of `program` and of all its subcommands.
async fn all_help(machine: &Machine, program: &str) -> Vec<(String, String)> {
    let (mut all, mut open) = (Vec::new(), vec![String::new()]);
    while let Some(path) = open.pop() {
        let help = help_of(machine, program, &format!("{path} --help"), None).await;
        let commands = help.split("\n\n").filter_map(|block| block.strip_prefix("Commands:\n")).flat_map(str::lines);
        let names =
            commands.filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).filter(|name| !["", "help"].contains(name));
        open.extend(names.map(|name| format!("{path} {name}")));
        all.push((path, help));
    }
    all
}

/// Released flags stay in the help: under "Older names", and millload's `--answers` with an alias.
fn private_words(help: &str) -> Vec<String> {
    let blocks = help.split("\n\n").filter(|block| !block.starts_with("Older names:"));
    let text = blocks.collect::<Vec<_>>().join(" ").replace("--answers <", "<").to_lowercase();
    let is_private =
        |word: &str| PRIVATE.split_whitespace().any(|private| word == private || word.strip_suffix('s') == Some(private));
    let words = text.split_whitespace().map(|word| word.trim_matches(|c: char| !c.is_alphabetic()));
    let words = words.filter(|word| is_private(word) || word.split(|c: char| !c.is_alphabetic()).any(is_private));
    words.chain(PRIVATE_PHRASES.into_iter().filter(|phrase| text.contains(phrase))).map(str::to_owned).collect()
}

#[tokio::test]
async fn help_has_no_private_words_and_long_help_has_headings() {
    assert_eq!(
        private_words("--lanes-port: a front's Rows hand-overs, --route whole.\n\nOlder names:\n --rows"),
        ["lanes-port", "front's", "rows", "hand-overs", "route whole"]
    );
    let (machine, mut wrong, mut commands) = (Machine::new(None), Vec::new(), 0);
    for program in PROGRAMS {
        for (path, help) in all_help(&machine, program).await {
            let command = format!("{program}{path}");
            commands += 1;
            wrong.extend(private_words(&help).into_iter().map(|word| format!("{command}: {word}")));
            if flags(&below(&help, "Options:")).len() > OPTIONS_MAX {
                wrong.push(format!("{command}: more than {OPTIONS_MAX} options without a heading"));
            }
        }
    }
    assert!(commands > 60 && wrong.is_empty(), "{commands} commands: {wrong:#?}");
}

#[tokio::test]
async fn all_help_fits_the_terminal_or_100_columns() {
    let (machine, mut wrong) = (Machine::new(None), Vec::new());
    for program in PROGRAMS {
        for (path, _) in all_help(&machine, program).await {
            for (flag, columns) in ["-h", "--help"].into_iter().flat_map(|flag| [None, Some(80), Some(60)].map(|it| (flag, it))) {
                let help = help_of(&machine, program, &format!("{path} {flag}"), columns).await;
                let wide = help.lines().filter(|line| line.chars().count() > columns.unwrap_or(100));
                wrong.extend(wide.map(|line| format!("{program}{path} {flag} at {columns:?}: {line}")));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test]
async fn short_help_of_the_commands_that_run_nodes_has_the_common_flags_in_under_60_lines() {
    let machine = Machine::new(None);
    for (program, path) in RUN_NODES {
        for columns in [None, Some(80)] {
            let help = help_of(&machine, program, &format!("{path} -h"), columns).await;
            assert!(help.lines().count() < 60 && (12..=20).contains(&flags(&help).len()), "{help}");
            assert!(below(&help, "Example:").contains(&format!("{program} {path}")), "{help}");
            assert!(help.lines().last().unwrap().contains("--help lists all"), "{help}");
        }
    }
}

#[tokio::test]
async fn long_help_of_the_commands_that_run_nodes_groups_every_flag_and_says_which_to_use() {
    let machine = Machine::new(None);
    for (program, path) in RUN_NODES {
        let help = help_of(&machine, program, &format!("{path} --help"), Some(1000)).await;
        assert!(flags(&below(&help, "Options:")).iter().all(|flag| ["--help", "--version"].contains(flag)), "{help}");
        for alternatives in ALTERNATIVES {
            let text = |flag: &str| below(&help, &format!("      {flag} "));
            assert!(text(alternatives[0]).contains("Use this"), "{program} {path} {}", alternatives[0]);
            for flag in &alternatives[1..] {
                assert!(text(flag).contains(alternatives[0]), "{program} {path} {flag}");
            }
        }
    }
}

#[tokio::test]
async fn completions_of_all_programs_install_into_an_empty_home() {
    let machine = Machine::new(None);
    machine.ok("completion bash --install").await;
    for program in PROGRAMS {
        let script = machine.path(&format!(".local/share/bash-completion/completions/{program}"));
        assert_eq!(std::fs::read_to_string(&script).unwrap(), machine.ok(&format!("completion bash {program}")).await);
        let mut bash = machine.command("bash".as_ref(), "-c");
        let output = bash.arg(format!("source {} && complete -p {program}", script.display())).output().await.unwrap();
        assert!(output.status.success(), "{program}: {output:?}");
    }
    machine.ok("completion fish --install").await;
    assert!(std::fs::read_to_string(machine.path(".config/fish/completions/decode-node.fish")).unwrap().contains("max-num-seqs"));
    machine.fails("completion powershell --install", 2, "bash, zsh and fish").await;
}
