//! `millctl demo`: runs a cluster, holds a conversation with it, kills the leader of its coordinator in the middle of an answer,
//! restarts the nodes, and stops everything. Every step is checked and has a deadline; the first that fails ends the show with a message and exit code 1.

mod screen;
mod script;
mod talk;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Parser};
use millrace_net::shutdown::Shutdown;
use millrace_options::FromNode;
use millrace_types::layout::{Dtype, KvDtype};
use millrace_types::message::Role;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use self::screen::Screen;
use self::script::first_paragraph;
use self::talk::{Answer, Running, Talk};
use super::local::{Local, Say, State, UpArgs, View, was_told_of};

/// Time for the cluster to serve.
const START_WAIT_MAX: Duration = Duration::from_secs(180);
/// Time for one answer.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(90);
/// Time for the others to agree on a new leader.
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(20);
/// Tokens of an answer in the conversation.
const TURN_TOKENS: u32 = 60;
/// Tokens of the answer that survives.
const LONG_TOKENS: u32 = 120;
/// After so many tokens of it the leader dies.
const KILL_AT: u32 = 20;
/// The explained count of a miss may differ from a real hit by the block that changed, the inserted tokens, and 8 tokens at each end.
const EXPLAINED_TOKENS_SLACK: u64 = 48;

#[derive(Args, Clone, Debug)]
#[command(after_help = "Example:\n  millctl demo --model model.gguf")]
pub struct DemoArgs {
    /// Model directory, GGUF file or Hugging Face id: an instruct model
    #[arg(long)]
    model: PathBuf,
    #[arg(from_node = "dtype")]
    dtype: Dtype,
    #[arg(from_node = "kv-dtype")]
    kv_dtype: Option<KvDtype>,
    /// Compute threads of each node; 0 divides the CPUs among the nodes
    #[arg(long, default_value_t = 0)]
    threads: u16,
}

pub async fn run(args: DemoArgs) -> Result<()> {
    let model =
        super::local::HubArgs::default().fetch("--model", &args.model, &millrace_checkpoint::hub::Requirements::default())?;
    let shutdown = Shutdown::new();
    crate::init::shut_down_at_signals(&shutdown)?;
    let screen = Screen::new();
    let began = Instant::now();
    screen.title(&args.model, args.dtype);
    let progress = screen.clone();
    let say: Say = Arc::new(move |line| progress.dim(line));
    // What `local up` starts by default, at any free port and with a disk tier. KV takes QUIC, as between hosts.
    let usual = UpArgs::parse_from(["up", "--http=127.0.0.1:0", "--model=.", "--kv-disk-size=1GiB", "--kv-transport=quic"]);
    let DemoArgs { dtype, kv_dtype, threads, .. } = args;
    let mut up = UpArgs { model, dtype, kv_dtype, ..usual };
    up.nodes.threads = threads;
    let mut local = Local::launch(&up, say).await?;
    let shown = tokio::select! {
        shown = show(&mut local, &screen) => shown,
        reason = shutdown.wait() => Err(anyhow::anyhow!("{reason}: stopped before the end")),
    };
    screen.section("Stopping");
    let (dir, states) = (local.dir.clone(), local.states());
    local.stop().await;
    let seen = shown?;
    nothing_left(&dir, &states)?;
    screen.summary(&seen, began.elapsed());
    Ok(())
}

/// What the end says was shown.
#[derive(Clone, Debug, Default)]
struct Seen {
    turns: usize,
    prompt_tokens: u64,
    cached_tokens: u64,
    moved_bytes: u64,
    killed: String,
    leader: String,
    election: Duration,
    survived_tokens: u64,
    restored_tokens: u64,
}

async fn show(local: &mut Local, screen: &Screen) -> Result<Seen> {
    local.ready(START_WAIT_MAX).await.context("starting the cluster")?;
    let talk = Talk::new(local.http).await.context("asking for the model's name")?;
    let leader = local.view.borrow().leader.clone().unwrap_or_default();
    screen.picture(&local.states(), &leader, local.http);
    let mut seen = Seen::default();
    let messages = converse(&talk, screen, &mut seen).await?;
    survive(local, &talk, screen, &mut seen).await?;
    seen.restored_tokens = restart_nodes(local, &talk, screen, messages.clone()).await?;
    miss(&talk, screen, messages).await?;
    Ok(seen)
}

/// Three turns over one system prompt; each carries the conversation so far. Returns all messages.
async fn converse(talk: &Talk, screen: &Screen, seen: &mut Seen) -> Result<Vec<Value>> {
    let mut messages = vec![json!({"role": "system", "content": script::SYSTEM})];
    for (i, question) in script::QUESTIONS.iter().enumerate() {
        screen.section(&format!("Turn {} of {}", i + 1, script::QUESTIONS.len()));
        screen.question(question);
        messages.push(json!({"role": "user", "content": question}));
        let body = json!({"messages": messages, "max_tokens": TURN_TOKENS});
        let answer = spoken(talk, screen, body).await.with_context(|| format!("turn {}", i + 1))?;
        ensure!(answer.usage["completion_tokens"].as_u64() > Some(0), "turn {}: the answer is empty", i + 1);
        let cached = answer.usage["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap_or_default();
        screen.figures(&answer);
        seen.turns += 1;
        seen.prompt_tokens += answer.usage["prompt_tokens"].as_u64().unwrap_or_default();
        seen.cached_tokens += cached;
        seen.moved_bytes += answer.timings["handover"]["bytes"].as_u64().unwrap_or_default();
        messages.push(json!({"role": "assistant", "content": first_paragraph(&answer.text)}));
    }
    // One turn may go where nothing is cached, when that is predicted to be sooner; not all of them.
    ensure!(seen.cached_tokens > 0, "nothing of the conversation was ever cached");
    Ok(messages)
}

/// Kills every node, and continues the conversation when they are back. Returns the tokens that were still cached.
async fn restart_nodes(local: &mut Local, talk: &Talk, screen: &Screen, mut messages: Vec<Value>) -> Result<u64> {
    screen.section("The nodes restart");
    let before: Vec<State> = local.states().into_iter().filter(|state| state.kind != Role::Coordinator).collect();
    for node in &before {
        local.kill(&node.name).await?;
    }
    screen.aside(&format!("kill -9: all {} nodes are dead, and their memory is gone", before.len()));
    let mut view = local.view.clone();
    let back = view.wait_for(|view| before.iter().all(|node| view.nodes.get(&node.name).is_some_and(|pid| Some(*pid) != node.pid)));
    drop(timeout(START_WAIT_MAX, back).await.context("the nodes did not come back")?.context("the cluster's watcher has stopped")?);
    local.ready(START_WAIT_MAX).await.context("restarting the nodes")?;
    screen.question(script::LAST_QUESTION);
    messages.push(json!({"role": "user", "content": script::LAST_QUESTION}));
    let answer = spoken(talk, screen, json!({"messages": messages, "max_tokens": TURN_TOKENS})).await?;
    screen.figures(&answer);
    let cached = answer.usage["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap_or_default();
    ensure!(cached > 0, "the conversation was not cached after the restart");
    screen.note("The conversation came back from disk.");
    Ok(cached)
}

/// Puts the time into the system prompt, as agents do by mistake, and shows what the cluster says of the miss.
async fn miss(talk: &Talk, screen: &Screen, mut messages: Vec<Value>) -> Result<()> {
    screen.section("A cache miss");
    screen.aside("The same question, but the system prompt now begins with the time");
    messages.push(json!({"role": "user", "content": script::LAST_QUESTION}));
    let unchanged = json!({"messages": messages, "max_tokens": 1});
    messages[0]["content"] = json!(format!("It is 12:00. {}", script::SYSTEM));
    let answer = spoken(talk, screen, json!({"messages": messages, "max_tokens": TURN_TOKENS})).await?;
    screen.figures(&answer);
    let miss = &answer.timings["cache_miss"];
    ensure!(miss["changed"]["part"] == "system", "the miss was not traced to the system prompt: {miss}");
    screen.note(miss["explanation"].as_str().unwrap_or_default());
    let rerun = timeout(ANSWER_WAIT_MAX, talk.ask_whole(unchanged)).await.context("asking without the time")??;
    let cached = check_explained_count(miss, &rerun)?;
    screen.note(&format!("Asked again without the time, {cached} tokens are cached."));
    Ok(())
}

/// Checks the tokens that would hit against a rerun without the change. Returns the tokens that were cached for the rerun.
fn check_explained_count(miss: &Value, rerun: &Answer) -> Result<u64> {
    let explained = miss["changed"]["would_hit_tokens"].as_u64().context("the explanation has no count")?;
    let hit = rerun.usage["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap_or_default();
    // The router may choose a node that computes the tokens sooner than it could fetch them.
    let cached = hit + rerun.timings["cache_miss"]["tokens"]["passed_over"].as_u64().unwrap_or_default();
    ensure!(
        explained.abs_diff(cached) <= EXPLAINED_TOKENS_SLACK,
        "the cluster said that {explained} tokens would hit without the change, but {cached} are cached"
    );
    Ok(cached)
}

/// That neither the folder nor a process is there any more.
fn nothing_left(dir: &Path, states: &[State]) -> Result<()> {
    ensure!(!dir.exists(), "{} is left behind", dir.display());
    for state in states {
        if let Some(pid) = state.pid {
            ensure!(!was_told_of(dir, pid), "{}, process {pid}, is left behind", state.name);
        }
    }
    Ok(())
}

/// An answer whose first token is there.
async fn begun(talk: &Talk, body: Value) -> Result<Running> {
    let late = || format!("no token after {} s", ANSWER_WAIT_MAX.as_secs());
    timeout(ANSWER_WAIT_MAX, talk.ask(body)).await.with_context(late)?
}

/// An answer's first paragraph, printed as it comes; the rest is read, for the figures at its end.
async fn spoken(talk: &Talk, screen: &Screen, body: Value) -> Result<Answer> {
    let mut running = begun(talk, body).await?;
    let speak = async {
        let (mut whole, mut shown) = (String::new(), 0);
        while let Some(text) = running.next().await? {
            whole.push_str(&text);
            let paragraph = first_paragraph(&whole);
            screen.speak(&paragraph[shown..]);
            shown = paragraph.len();
        }
        Ok::<_, anyhow::Error>(())
    };
    let spoken = timeout(ANSWER_WAIT_MAX, speak).await;
    screen.end_speech();
    spoken.with_context(|| format!("no end after {} s", ANSWER_WAIT_MAX.as_secs()))??;
    Ok(running.answer())
}

/// The leader dies in the middle of an answer; the answer, checked against an undisturbed one, does not.
async fn survive(local: &Local, talk: &Talk, screen: &Screen, seen: &mut Seen) -> Result<()> {
    screen.section("The leader dies");
    screen.question(script::LONG_QUESTION);
    // Each of the two computes its prompt afresh, so that both take the very same steps and may be compared to the letter.
    let body = |salt: &str| json!({"messages": [{"role": "user", "content": script::LONG_QUESTION}], "max_tokens": LONG_TOKENS, "cache_salt": salt});
    let mut running = begun(talk, body("disturbed")).await?;
    let mut killed = None;
    let speak = async {
        while let Some(text) = running.next().await? {
            screen.speak(&text);
            if running.tokens() >= KILL_AT && killed.is_none() {
                killed = Some(kill_leader(local, screen).await?);
            }
        }
        Ok::<_, anyhow::Error>(())
    };
    let spoken = timeout(ANSWER_WAIT_MAX, speak).await;
    screen.end_speech();
    spoken.with_context(|| format!("no end after {} s", ANSWER_WAIT_MAX.as_secs()))?.context("the answer did not survive")?;
    let Some((dead, election)) = killed else {
        bail!("the answer ended after {} tokens, before the leader died", running.tokens())
    };
    let disturbed = running.answer();
    (seen.leader, seen.election) = election.await.context("watching the election")??;
    screen.note("The answer reached its end.");
    screen.figures(&disturbed);
    let undisturbed = timeout(ANSWER_WAIT_MAX, talk.ask_whole(body("undisturbed"))).await.context("asking again")??;
    compare(&disturbed.text, &undisturbed.text)?;
    screen.note("Asked again without any trouble, the model says the same, to the letter.");
    seen.killed = dead;
    seen.survived_tokens = disturbed.usage["completion_tokens"].as_u64().unwrap_or_default();
    Ok(())
}

fn compare(disturbed: &str, undisturbed: &str) -> Result<()> {
    let same = disturbed.chars().zip(undisturbed.chars()).take_while(|(a, b)| a == b).count();
    ensure!(
        disturbed == undisturbed,
        "the disturbed answer differs from the undisturbed one after {same} characters:\n{undisturbed}"
    );
    Ok(())
}

/// Kills the leader; what is given waits for the next one.
async fn kill_leader(local: &Local, screen: &Screen) -> Result<(String, JoinHandle<Result<(String, Duration)>>)> {
    let view = local.view.clone();
    let leader = view.borrow().leader.clone().context("there is no leader")?;
    let pid = local
        .states()
        .iter()
        .find(|state| state.name == leader)
        .and_then(|state| state.pid)
        .context("the leader has no process")?;
    local.kill(&leader).await?;
    screen.aside(&format!("kill -9 {pid}: {leader}, the leader, is dead"));
    Ok((leader.clone(), tokio::spawn(new_leader(view, leader, screen.clone()))))
}

/// Waits until another leads than `dead`, and says so in the middle of whatever is said.
async fn new_leader(mut view: watch::Receiver<View>, dead: String, screen: Screen) -> Result<(String, Duration)> {
    let killed = Instant::now();
    let found = view.wait_for(|view| view.leader.as_ref().is_some_and(|leader| *leader != dead));
    let found = timeout(ELECTION_WAIT_MAX, found)
        .await
        .with_context(|| format!("no new leader after {} s", ELECTION_WAIT_MAX.as_secs()))?;
    let View { leader, term, .. } = found.context("the cluster's watcher has stopped")?.clone();
    let (leader, took) = (leader.unwrap_or_default(), killed.elapsed());
    screen.good_news(&format!("{leader} leads now, in term {term}: seen {:.1} s after the kill", took.as_secs_f64()));
    Ok((leader, took))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_explained_count_that_a_rerun_contradicts_is_a_failure() {
        let rerun = Answer { usage: json!({"prompt_tokens_details": {"cached_tokens": 576}}), ..Answer::default() };
        let check = |tokens: u64| check_explained_count(&json!({"changed": {"would_hit_tokens": tokens}}), &rerun);
        assert_eq!(check(572).unwrap(), 576);
        assert!(check(70).unwrap_err().to_string().contains("70 tokens would hit"));
    }

    #[test]
    fn a_different_answer_is_a_failure_that_says_where() {
        assert!(compare("the same", "the same").is_ok());
        let error = compare("the river", "the rivet").unwrap_err().to_string();
        assert!(error.contains("after 8 characters") && error.contains("the rivet"), "{error}");
        assert!(compare("a", "ab").is_err());
    }
}
