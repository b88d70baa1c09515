//! Usage logs as servers and agents write them: each request counts once, failed ones are skipped, and cached tokens are sharing.

use std::fs;

use millload::plan::Plan;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::planner::run;
use super::traces::simulated;

/// A request's time in milliseconds, and its prompt, cached and output tokens.
type Request = (u64, u32, u32, u32);

fn with_log(content: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("log"), content).unwrap();
    dir
}

fn replayed(content: &str, flags: &str) -> (Vec<Request>, String) {
    let (records, text) = simulated(&with_log(content), &format!("log{flags}"));
    let requests = records.iter().map(|record| {
        ((record.due_ns + 500_000) / 1_000_000, record.prompt_tokens, record.cached_tokens.unwrap(), record.output_tokens)
    });
    (requests.collect(), text)
}

fn lines(rows: &[Value]) -> String {
    rows.iter().map(|row| format!("{row}\n")).collect()
}

fn assistant(second: u32, id: &str, [read, created, output]: [u32; 3]) -> Value {
    let usage = json!({"input_tokens": 4, "cache_read_input_tokens": read, "cache_creation_input_tokens": created,
        "output_tokens": output, "cache_creation": {"ephemeral_5m_input_tokens": created}, "service_tier": "standard"});
    let message = json!({"id": id, "model": "m", "content": [{"type": "text", "text": "CUT"}], "usage": usage});
    json!({"type": "assistant", "sessionId": "s", "timestamp": format!("2026-11-03T08:15:{second:02}.000Z"), "message": message})
}

fn claude_code_log() -> String {
    let user = json!({"type": "user", "timestamp": "2026-11-03T08:14:00Z", "message": {"role": "user", "content": "CUT"},
        "toolUseResult": {"usage": {"input_tokens": 9, "output_tokens": 9}}});
    let mut synthetic = assistant(15, "e", [0, 0, 0]);
    synthetic["message"]["model"] = json!("<synthetic>");
    synthetic["message"]["usage"]["input_tokens"] = json!(0);
    let rows = [
        json!({"type": "summary", "summary": "Fix a test", "leafUuid": "u"}),
        json!({"type": "file-history-snapshot", "snapshot": {}}),
        user.clone(),
        assistant(0, "a", [0, 1600, 1]),
        assistant(1, "a", [0, 1600, 1]),
        user,
        assistant(2, "a", [0, 1600, 40]),
        assistant(10, "b", [1600, 320, 8]),
        synthetic,
        assistant(20, "c", [1920, 160, 30]),
        assistant(21, "b", [1600, 320, 25]),
        assistant(30, "d", [768, 132, 7]),
        // A resumed session repeats earlier lines.
        assistant(0, "a", [0, 1600, 1]),
        json!({"type": "result", "num_turns": 4, "usage": {"input_tokens": 16, "output_tokens": 102}}),
    ];
    // JavaScript can cut a text inside a surrogate pair.
    lines(&rows).replace("CUT", "\\ud83d")
}

#[test]
fn claude_codes_log_has_one_request_for_each_message() {
    let expected = [(0, 1604, 0, 40), (10_000, 1924, 1600, 25), (20_000, 2084, 1920, 30), (30_000, 904, 768, 7)];
    let (requests, text) = replayed(&claude_code_log(), "");
    assert_eq!(requests, expected);
    for warning in
        ["line 1: skipped a line that is not a request (5 in total)", "line 9: skipped a row with 0", "counts once (4 in"]
    {
        assert!(text.contains(warning), "{text}");
    }
    assert!(text.contains("65.8 % of the prompt tokens were cached, and a replay can hit 65.8 %"), "{text}");
    assert_eq!(replayed(&claude_code_log(), " --requests 1").0, expected[..1]);

    let table = "timestamp,message.id,message.usage.input_tokens,message.usage.cache_read_input_tokens,message.usage.output_tokens\n\
        0,a,1604,0,1\n1,,,,\n2,a,1604,0,40\n10,b,324,1600,25";
    assert_eq!(replayed(table, "").0, expected[..2]);
}

#[test]
fn an_id_that_a_server_reuses_joins_only_the_rows_of_one_request() {
    let row = |second: u32, prompt: u32| json!({"id": "chatcmpl-7", "created": 1_767_000_000 + second, "usage": {"prompt_tokens": prompt, "completion_tokens": 2}});
    let (requests, _) = replayed(&lines(&[row(0, 50), row(0, 50), row(5, 60), row(900, 50)]), "");
    assert_eq!(requests, [(0, 50, 0, 2), (5000, 60, 0, 2), (900_000, 50, 0, 2)]);
}

#[test]
fn a_failed_request_is_skipped_with_a_warning() {
    let good = |second: u32| json!({"created": 1_767_000_000 + second, "usage": {"prompt_tokens": 50, "completion_tokens": 2}});
    let failures = [
        json!({"created": 1_767_000_001, "usage": null}),
        json!({"error": {"message": "overloaded"}}),
        json!({"timestamp": null, "response": "Bad Gateway"}),
        json!({"created": 1_767_000_001, "prompt_tokens": 50, "completion_tokens": null}),
        json!({"created": 1_767_000_001, "usage": {"prompt_tokens": 0, "completion_tokens": 0}}),
        json!({"timestamp": 1_767_000_001, "input_length": 50, "output_length": null}),
    ];
    let logs = failures.map(|failed| lines(&[good(0), good(2), failed]));
    let tables = ["1,,", "1,50,", ",NULL,NULL", "1,0,0"]
        .map(|row| format!("created,prompt_tokens,completion_tokens\n0,50,2\n{row}\n2,50,2"));
    for log in logs.iter().chain(&tables) {
        let (requests, text) = replayed(log, "");
        assert_eq!(requests, [(0, 50, 0, 2), (2000, 50, 0, 2)], "{log}");
        assert_eq!(text.matches("line 3: skipped a row").count(), 1, "{log}: {text}");
    }
}

#[test]
fn times_are_found_beside_the_usage_and_in_the_usual_spellings() {
    let usage = json!({"prompt_tokens": 50, "completion_tokens": 2});
    let rows = [
        json!({"response": {"created": 1_793_693_700, "usage": usage}}),
        json!({"timestamp": "2026-11-03T08:15:01.250+0000", "usage": usage}),
        json!({"timestamp": "2026-11-03 08:15:02,500", "usage": usage}),
        json!({"timestamp": null, "response": {"status_code": 200, "body": {"created": 1_793_693_703, "usage": usage}}}),
        json!({"message": {"created_at": "2026/11/03 09:15:04 +01:00", "usage": usage}}),
    ];
    let times: Vec<u64> = replayed(&lines(&rows), "").0.iter().map(|request| request.0).collect();
    assert_eq!(times, [0, 1250, 2500, 3000, 4000]);
}

#[test]
fn a_bad_value_is_named_with_its_cause() {
    let row = |time: &str, tokens: &str| json!({"timestamp": time, "usage": {"prompt_tokens": tokens, "completion_tokens": 2}});
    for (row, cause) in [
        (row("0", "n/a"), "line 1: usage.prompt_tokens: expected a whole number of tokens, found \"n/a\""),
        (row("01/02/2026 10:00", "5"), "line 1: timestamp: the order of day and month"),
        (row("soon", "5"), "line 1: timestamp: \"soon\" is not a number, nor a time"),
        (json!({"prompt_tokens": 5, "completion_tokens": 2}), "line 1: missing field `timestamp`"),
        (json!({"timestamp": 0, "input_length": 5}), "line 1: missing field `output_length`"),
        (json!({"timestamp": 0, "tokens": 5}), "no rows with `input_length` and `output_length`, or the token counts"),
    ] {
        let text = run(&with_log(&row.to_string()), 2, "plan trace log");
        assert!(text.contains(cause), "{text}");
    }
}

#[test]
fn cached_tokens_are_sharing_in_every_form_of_log() {
    // The first request hit a prompt from before the log, which a replay cannot.
    let requests = [(0, 2000, 1024), (3, 1200, 1024), (6, 2500, 1920), (9, 700, 0)];
    let expected = [(0, 2000, 0, 9), (3000, 1200, 1024, 9), (6000, 2500, 1920, 9), (9000, 700, 0, 9)];
    let log = |usage: fn(u32, u32) -> Value| {
        lines(&requests.map(|(second, prompt, cached)| json!({"timestamp_s": second, "usage": usage(prompt, cached)})))
    };
    let rows: String = requests.iter().map(|(second, prompt, cached)| format!("{second},{prompt},9,{cached}\n")).collect();
    let logs = [
        log(
            |prompt, cached| json!({"prompt_tokens": prompt, "completion_tokens": 9, "prompt_tokens_details": {"cached_tokens": cached}}),
        ),
        log(
            |prompt, cached| json!({"input_tokens": prompt, "output_tokens": 9, "input_tokens_details": {"cached_tokens": cached}}),
        ),
        log(|prompt, cached| json!({"input_tokens": prompt - cached, "output_tokens": 9, "cache_read_input_tokens": cached})),
        format!("timestamp,prompt_tokens,completion_tokens,cached_tokens\n{rows}"),
        format!("timestamp,usage.prompt_tokens,usage.completion_tokens,usage.prompt_tokens_details.cached_tokens\n{rows}"),
    ];
    let mut plans = Vec::new();
    for log in &logs {
        let (found, text) = replayed(log, "");
        assert_eq!(found, expected, "{log}");
        assert!(text.contains("62.0 % of the prompt tokens were cached, and a replay can hit 46.0 %"), "{text}");
        let dir = with_log(log);
        for flags in ["", " --block-tokens 512"] {
            run(&dir, 0, &format!("plan -o plan trace log{flags}"));
            run(&dir, 0, "plan verify plan --against log");
        }
        plans.push(Plan::load(&dir.path().join("plan")).unwrap());
    }
    assert!(plans.iter().all(|plan| *plan == plans[0]));
    assert!(run(&with_log(&logs[3]), 0, "plan random --lengths log").contains("does not use the cached tokens"));
    assert!(replayed("timestamp,prompt_tokens,completion_tokens\n0,9,2", "").1.contains("the prompts share nothing"));
}

#[test]
fn a_prompt_shares_with_its_own_conversation_and_never_with_another_model() {
    let dir = with_log(
        "timestamp,model,session_id,prompt_tokens,completion_tokens,cached_tokens\n\
        0,a,one,700,2,0\n1,a,two,650,2,0\n2,a,one,900,2,640\n3,b,one,900,2,640\n4,a,three,400,2,320",
    );
    run(&dir, 0, "plan -o plan trace log --block-tokens 512");
    let plan = Plan::load(&dir.path().join("plan")).unwrap();
    let starts: Vec<u64> = plan.requests.iter().map(|request| request.prompt[0].key).collect();
    let first_with_start: Vec<usize> = starts.iter().map(|key| starts.iter().position(|other| other == key).unwrap()).collect();
    assert_eq!(first_with_start, [0, 1, 0, 3, 1]);
}

#[test]
fn cached_tokens_that_are_no_count_are_unknown_with_a_warning() {
    let planned = |log: &str| {
        let dir = with_log(log);
        let text = run(&dir, 0, "plan -o plan trace log --block-tokens 512");
        (Plan::load(&dir.path().join("plan")).unwrap(), text)
    };
    let table = |names: [&str; 2], value: &str| format!("time_s,output_tokens,{}\n0,2,700,{value}\n1,2,900,640", names.join(","));
    let json = |[prompt, cached]: [&str; 2], value: &str| {
        let first = json!({"time_s": 0, "usage": {"output_tokens": 2, prompt: 700, cached: value}});
        lines(&[first, json!({"time_s": 1, "usage": {"output_tokens": 2, prompt: 900, cached: 640}})])
    };
    for log in [table, json] {
        for (names, values) in [
            (["prompt_tokens", "cached_tokens"], &["NaN", "N/A", "#DIV/0!", "-1", "0.5", "true"][..]),
            (["input_tokens", "cache_read_input_tokens"], &["nan", "#N/A"]),
            (["input_tokens", "cache_creation_input_tokens"], &["<NA>"]),
        ] {
            let (want, text) = planned(&log(names, ""));
            assert!(!text.contains("unknown"), "{text}");
            for value in values {
                let (plan, text) = planned(&log(names, value));
                assert!(plan == want && text.contains("taken as unknown (1 in total)"), "{value}: {text}");
            }
        }
        // This count is a part of the prompt's length.
        let damaged = with_log(&log(["input_tokens", "cache_read_input_tokens"], "12k"));
        assert!(run(&damaged, 2, "plan trace log").contains("cache_read_input_tokens"));
    }
    let (_, text) = planned("time_s,prompt_tokens,output_tokens,cached_tokens,cached_tokens\n0,700,2,0,64");
    assert!(text.contains("two columns are named cached_tokens"), "{text}");
}

#[test]
fn a_plan_of_release_0_4_0_verifies_against_its_log() {
    let growing = [assistant(0, "a", [0, 1600, 9]), assistant(5, "b", [1600, 600, 9])];
    let repeated_and_failed = [assistant(6, "b", [1600, 600, 9]), assistant(7, "c", [2200, 0, 0])];
    for rows in [growing.to_vec(), [growing, repeated_and_failed].concat()] {
        let dir = with_log(&lines(&rows));
        // That release took only the time and the lengths from each line.
        let lengths = rows.iter().zip([1604, 2204, 2204, 2204]).map(|(row, tokens)| {
            json!({"timestamp": row["timestamp"], "input_length": tokens, "output_length": row["message"]["usage"]["output_tokens"]})
        });
        fs::write(dir.path().join("lengths"), lines(&Vec::from_iter(lengths))).unwrap();
        fs::write(dir.path().join("other"), lines(&rows).replace(":600", ":900")).unwrap();
        for flags in ["", " --block-tokens 512", " --requests 2"] {
            run(&dir, 0, &format!("plan -o old trace lengths{flags}"));
            let has_other_requests = rows.len() > 2 && !flags.contains("--requests");
            assert_eq!(run(&dir, 0, "plan verify old --against log").contains("as in millload 0.4.0"), has_other_requests);
            run(&dir, 1, "plan verify old --against other");
            run(&dir, 0, &format!("plan -o new trace log{flags}"));
            assert!(!run(&dir, 0, "plan verify new --against log").contains("0.4.0"));
        }
    }
}

#[test]
fn a_plan_that_ignored_sub_agents_verifies_against_its_log() {
    let mut rows = [
        assistant(0, "a", [0, 9000, 9]),
        assistant(5, "b", [0, 8800, 9]),
        assistant(10, "c", [8704, 1000, 9]),
        assistant(15, "d", [8704, 900, 9]),
    ];
    let dir = with_log(&lines(&rows));
    run(&dir, 0, "plan -o old trace log --block-tokens 512");

    for at in [1, 3] {
        rows[at]["agentId"] = json!("sub");
    }
    fs::write(dir.path().join("log"), lines(&rows)).unwrap();
    run(&dir, 0, "plan verify old --against log");
}

/// The pause of each request in the plan of `log`, by session.
fn turns(dir: &TempDir) -> Vec<Vec<u32>> {
    run(dir, 0, "plan -o plan trace log --by-session --block-tokens 512");
    run(dir, 0, "plan verify plan --against log");
    let plan = Plan::load(&dir.path().join("plan")).unwrap();
    plan.units().iter().map(|unit| unit.iter().map(|i| plan.requests[*i as usize].after_ms).collect()).collect()
}

#[test]
fn every_name_of_a_conversation_makes_sessions_whose_pauses_follow_from_the_times() {
    let rows = [(0, "a"), (5, "b"), (30, "a"), (31, "a")];
    for name in ["session", "sessionId", "session_id", "conversation_id"] {
        let json = lines(&rows.map(|(at, id)| json!({"timestamp_s": at, name: id, "input_tokens": 900, "output_tokens": 100})));
        let cells = rows.map(|(at, id)| format!("{at},{id},900,100\n")).concat();
        for log in [json, format!("timestamp_s,{name},input_tokens,output_tokens\n{cells}")] {
            assert_eq!(turns(&with_log(&log)), [vec![0, 28_000, 0], vec![0]], "{log}");
        }
    }
    let stated = "timestamp_s,session,input_tokens,output_tokens,duration_ms,delay_ms\n0,a,9,9,500,\n30,a,9,9,,\n60,a,9,9,,7\n";
    assert_eq!(turns(&with_log(stated)), [[0, 29_500, 7]]);
    let (capped, _) = replayed(stated, " --pause-max 2");
    assert!((2000..2200).contains(&capped[1].0), "{capped:?}");
}

#[test]
fn a_recording_without_ids_has_a_session_for_each_growing_history() {
    let row = |second: u32, ids: &[u32]| {
        let blocks = json!([{"block_size": 16, "hash_ids": ids}]);
        json!({"timestamp_s": second, "duration_ms": 100, "input_length": ids.len() * 16 - 1, "output_length": 5, "fine_blocks": blocks})
    };
    let rows = [row(0, &[1, 2, 90]), row(1, &[1, 3, 4, 91]), row(4, &[1, 2, 5, 92]), row(9, &[1, 2, 5, 6, 93])];
    assert_eq!(turns(&with_log(&lines(&rows))), [vec![0, 3900, 4900], vec![0]]);
}

#[test]
fn a_folder_of_logs_is_read_with_its_subagents() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    fs::create_dir_all(log.join("project/s/subagents")).unwrap();
    let first = assistant(0, "a", [0, 1600, 50]);
    let mut subagent = assistant(10, "b", [0, 800, 50]);
    subagent["agentId"] = json!("x");
    fs::write(log.join("sessions-index.json"), "{}").unwrap();
    fs::write(log.join("project/s.jsonl"), lines(&[first.clone(), assistant(30, "c", [1600, 90, 50])])).unwrap();
    fs::write(log.join("project/s/subagents/agent-x.jsonl"), lines(&[subagent])).unwrap();
    fs::write(log.join("project/t.jsonl"), lines(&[first])).unwrap();
    assert_eq!(turns(&dir), [[0, 9000, 19_000]]);
    let (_, text) = simulated(&dir, "log");
    assert!(text.contains("t.jsonl: line 1: merged a row"), "{text}");
}

#[test]
fn a_folder_is_read_past_its_torn_lines() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("logs")).unwrap();
    let [first, second] = [(1, "a"), (9, "b")].map(|(second, id)| lines(&[assistant(second, id, [0, 50, 5])]).replace("CUT", "é"));
    for torn in [&b"{\"type\":\"user\",\"timestamp\":\"2026-11"[..], b"{\"text\":\"\xe2\x82", b"\0\0\0\0"] {
        fs::write(dir.path().join("logs/a.jsonl"), [first.as_bytes(), torn, b"\n", second.as_bytes(), torn].concat()).unwrap();
        let (records, text) = simulated(&dir, "logs");
        assert_eq!(records.len(), 2);
        assert!(text.contains("a.jsonl: line 2: skipped a line that is not valid JSON"), "{text}");
    }
}

#[test]
fn a_time_with_a_unit_does_not_count_as_absent() {
    let table = |column: &str| format!("timestamp_s,session,input_tokens,output_tokens,{column}\n0,a,9,9,\n30,a,9,9,0 ms\n");
    let error = run(&with_log(&table("delay_ms")), 2, "simulate log --model llama-8b --device h100");
    assert!(error.contains("line 3") && error.contains("delay_ms") && error.contains("0 ms"), "{error}");
    let (_, text) = replayed(&table("duration_ms"), "");
    assert!(text.contains("line 3: a duration is not a number of milliseconds"), "{text}");
}
