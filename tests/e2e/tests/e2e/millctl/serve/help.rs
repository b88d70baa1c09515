//! The help of every command is in the field's words, and every program has completions.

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

/// The help of `program` and of all its subcommands.
async fn all_help(machine: &Machine, program: &str) -> Vec<(String, String)> {
    let (mut all, mut open) = (Vec::new(), vec![String::new()]);
    while let Some(path) = open.pop() {
        let output = machine.command(&binary(program), &format!("{path} --help")).output().await.unwrap();
        assert!(output.status.success(), "{program}{path}: {output:?}");
        let help = String::from_utf8(output.stdout).unwrap();
        let commands = help.split("\n\n").filter_map(|block| block.strip_prefix("Commands:\n")).flat_map(str::lines);
        let names =
            commands.filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).filter(|name| !["", "help"].contains(name));
        open.extend(names.map(|name| format!("{path} {name}")));
        all.push((format!("{program}{path}"), help));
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
        for (command, help) in all_help(&machine, program).await {
            commands += 1;
            wrong.extend(private_words(&help).into_iter().map(|word| format!("{command}: {word}")));
            let unheaded = help.split_once("\nOptions:\n").map_or("", |(_, rest)| rest).lines();
            let unheaded = unheaded.take_while(|line| line.is_empty() || line.starts_with(' '));
            if unheaded.filter(|line| line.starts_with("      --") || line.starts_with("  -")).count() > OPTIONS_MAX {
                wrong.push(format!("{command}: more than {OPTIONS_MAX} options without a heading"));
            }
        }
    }
    assert!(commands > 60 && wrong.is_empty(), "{commands} commands: {wrong:#?}");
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
