//! Rollouts, coding agents and documents: their statistics, and what `run`, `simulate` and `size` make of them.

use std::collections::HashSet;

use millload::kind::Kind;
use millload::plan::{Plan, Planned};
use millload::record::Record;
use serde_json::json;
use tempfile::{TempDir, tempdir};

use crate::planner::{read_json, run};
use crate::sessions::{TOKEN, records, replies};

/// Short sessions that have every kind of request.
const AGENTS: &str = "coding-agents --turns 12 --compact-at 35000 --subagents 0.15 --side-requests 0.3 --scale 0.05";

fn plan(dir: &TempDir, words: &str) -> Plan {
    run(dir, 0, &format!("plan -o plan {words}"));
    Plan::load(&dir.path().join("plan")).unwrap()
}

/// The tokens of each prompt that no earlier prompt had.
fn new_tokens(requests: &[&Planned]) -> Vec<u64> {
    let mut seen = HashSet::new();
    let new = |request: &&Planned| {
        request.prompt.iter().rev().take_while(|piece| seen.insert(piece.key)).map(|piece| u64::from(piece.tokens)).sum()
    };
    requests.iter().map(new).collect()
}

#[track_caller]
fn assert_percentiles(mut values: Vec<u64>, recorded: &[(usize, u64)]) {
    values.sort_unstable();
    for &(percent, want) in recorded {
        let got = values[values.len() * percent / 100];
        let tolerance = if percent == 50 { 0.1 } else { 0.2 };
        assert!((got as f64 / want as f64 - 1.0).abs() < tolerance, "p{percent} is {got}, recorded {want}");
    }
}

#[test]
fn rollouts_start_together_never_pause_and_have_the_published_means() {
    let plan = plan(&tempdir().unwrap(), "rollouts --sessions 20");
    assert_eq!(plan.header.users, Some(20));
    assert!(plan.requests.iter().all(|request| request.after_ms == 0));
    let mut growth = 0;
    for unit in plan.units() {
        let last = plan.requests[*unit.last().unwrap() as usize].prompt_tokens();
        assert!((45_000..=64_000).contains(&last), "{last}");
        growth += last - plan.requests[unit[0] as usize].prompt_tokens();
    }
    let turns = plan.requests.len() as u64;
    let output: u64 = plan.requests.iter().map(|request| u64::from(request.out)).sum();
    assert!((growth / (turns - 20)).abs_diff(429) < 20, "{growth} in {turns} turns");
    assert!((output / turns).abs_diff(176) < 10, "{output} in {turns} turns");
}

#[test]
fn one_reader_asks_about_the_documents_in_turn() {
    let plan = plan(&tempdir().unwrap(), "documents --requests 81");
    let documents = Vec::from_iter(plan.units().concat().iter().map(|i| plan.requests[*i as usize].prompt[0]));
    assert_eq!((plan.header.users, documents[0].tokens), (Some(1), 30_720));
    assert_eq!(documents.iter().collect::<HashSet<_>>().len(), 40);
    assert_eq!(documents[..41], documents[40..]);
}

#[test]
fn each_workload_follows_from_its_seed_and_can_be_sized() {
    let dir = tempdir().unwrap();
    for workload in ["rollouts --context 7000", "coding-agents --turns 3 --pause-max 1", "documents"] {
        let words = format!("{workload} --sessions 6 --scale 0.02");
        let first = plan(&dir, &words);
        assert_ne!(plan(&dir, &format!("{words} --seed 2")).requests, first.requests);
        assert_eq!(plan(&dir, &words), first);
        run(&dir, 0, "plan verify plan");
        let cluster = "--devices 1 --modes aggregated --kv-blocks 400 --kv-host-size 0 --kv-disk-size 0";
        run(&dir, 0, &format!("size plan --sessions 2 --slo ttft=2s --quiet {cluster}"));
    }
}

#[test]
fn every_history_of_an_agent_hits_the_cache_with_its_own_answers() {
    let dir = tempdir().unwrap();
    let plan = plan(&dir, &format!("{AGENTS} --sessions 3 --users 1 --pause-max 1 --class team"));
    assert_eq!(plan.requests.iter().map(|request| request.class).collect::<HashSet<_>>().len(), 5);
    let records = records(&dir, "simulate plan --block-tokens 16 --class-tenants --tenant-weight team=2");
    for (record, request) in records.iter().zip(&plan.requests) {
        assert_eq!(u64::from(record.prompt_tokens), request.prompt_tokens());
    }
    let sessions = &read_json(&dir.path().join("results/result.json"))["sessions"];
    assert_eq!(sessions["computed_tokens"], sessions["unbounded_computed_tokens"]);
    let after_titles = records.iter().filter(|record| plan.requests[record.i as usize].turn == 1);
    let longest_ms = after_titles.filter_map(Record::ttft_ms).fold(0.0, f64::max);
    assert!((sessions["first_turn_ttft_ms"]["max"].as_f64().unwrap() - longest_ms).abs() < 1e-6, "{sessions}");
}

#[test]
fn simulated_nodes_get_cache_marks_unless_a_flag_says_otherwise() {
    let dir = tempdir().unwrap();
    plan(&dir, &format!("{AGENTS} --sessions 8 --users 4 --pause-max 1"));
    let full = "simulate plan --kv-blocks 80 --kv-host-size 0 --no-sessions";
    assert!(records(&dir, full) != records(&dir, &format!("{full} --no-cache-marks")));
}

#[test]
fn a_server_gets_the_ids_and_marks_of_each_kind() {
    let dir = tempdir().unwrap();
    let plan = plan(
        &dir,
        "coding-agents --sessions 1 --turns 3 --subagents 1 --side-requests 1 --scale 0.01 --output-max 1 --pause-max 0",
    );
    let send = |count: usize, flags: &str| {
        let (url, seen) = replies(vec![TOKEN; count]);
        run(&dir, 0, &format!("run plan --url {url} --model m --fresh-connections --quiet {flags}"));
        let seen = Vec::from_iter(seen.try_iter());
        assert_eq!(seen.len(), count);
        seen
    };
    let count = plan.requests.len();
    let mut subagents = HashSet::new();
    for ((request, chat), completion) in plan.requests.iter().zip(send(count, "--api chat")).zip(send(count, "--api completions")) {
        let kind = Kind::of(&plan, request);
        assert!(chat.head.contains(&format!("x-claude-code-session-id: {}-0", plan.digest)));
        let agent = chat.head.iter().find(|line| line.starts_with("x-claude-code-agent-id"));
        assert_eq!(agent.is_some(), kind == Kind::Subagent);
        subagents.extend(agent.cloned());
        let mark = if matches!(kind, Kind::Title | Kind::Side) { json!(null) } else { json!({"type": "ephemeral"}) };
        let messages = chat.body["messages"].as_array().unwrap();
        assert_eq!(messages[0]["content"][0]["cache_control"], mark);
        assert_eq!(messages.last().unwrap()["content"][0]["cache_control"], mark);
        assert_eq!(completion.body["cache_control"], mark);
    }
    assert_eq!(subagents.len(), 2);
    let mut bare = send(count, "--no-session-ids --no-cache-marks");
    bare.extend(send(count, "--no-session-ids --plain --api chat"));
    run(&dir, 0, "plan -o plan documents --requests 2 --scale 0.01 --output-max 1");
    bare.extend(send(2, "--api chat"));
    for seen in bare {
        assert!(!seen.head.concat().contains("-id: "), "{:?}", seen.head);
        assert!(!seen.body.to_string().contains("cache_control"));
    }
}

#[test]
fn bad_settings_and_plans_are_named() {
    let dir = tempdir().unwrap();
    plan(&dir, "documents --requests 1 --document 140000");
    assert!(run(&dir, 0, "simulate plan").contains("exceed the model's context of 131072 tokens"));
    let path = dir.path().join("plan");
    std::fs::write(&path, std::fs::read_to_string(&path).unwrap().replace("all/document", "all/other")).unwrap();
    for (words, cause) in [
        ("simulate plan", "\"all/other\""),
        ("plan rollouts --scale 0", "--scale"),
        ("plan rollouts --rate 3", "--arrivals"),
        ("plan rollouts --sessions 2 --requests 9", "--requests"),
        ("plan coding-agents --subagents 2", "--subagents"),
        ("plan coding-agents --prompt-max 2000", "--prompt-max 2000"),
        ("plan documents --zipf nan", "--zipf"),
        ("plan documents --questions 4000000000", "over 10000 requests"),
    ] {
        let text = run(&dir, 2, words);
        assert!(text.contains(cause), "{words}: {text}");
    }
}

mod slow {
    use super::*;

    #[test]
    fn coding_agents_have_the_lengths_and_pauses_of_recorded_sessions() {
        let plan = plan(&tempdir().unwrap(), "coding-agents --sessions 200");
        let turns = Vec::from_iter(plan.requests.iter().filter(|request| Kind::of(&plan, request) == Kind::Main));
        let each = |value: fn(&Planned) -> u64| Vec::from_iter(turns.iter().map(|turn| value(turn)));
        assert_percentiles(each(Planned::prompt_tokens), &[(10, 41_541), (50, 100_802), (90, 200_198)]);
        assert_percentiles(new_tokens(&turns), &[(25, 378), (50, 731), (90, 4845)]);
        assert_percentiles(each(|turn| turn.out.into()), &[(50, 217), (90, 912), (99, 3801)]);
        assert_percentiles(each(|turn| turn.after_ms.into()), &[(50, 10_000), (75, 34_000), (90, 162_000)]);
        assert!(plan.requests.iter().all(|request| request.prompt_tokens() + u64::from(request.out) <= 214_000));
    }
}
