//! Sessions in `millload run` and `millload simulate`: their figures, their ids and their retries.

use millload::server::Script;
use serde_json::json;

use crate::planner::{read_json, run};
use crate::serve;

#[test]
fn run_simulate_and_report_give_the_figures_of_sessions() {
    let dir = tempfile::tempdir().unwrap();
    let (_, url) = serve(Script { ttft_ms: 1.0, ..Script::default() });
    run(&dir, 0, "plan -o plan agents --requests 24 --turns 4 --output 8 --think-ms 1 --arrivals closed --users 2");
    let figures = |words: &str, out: &str| {
        let text = run(&dir, 0, &format!("{words} -o {out}"));
        assert!(text.contains("6 offered, 0 never begun; 6 begun, 6 finished, 0 failed"), "{text}");
        assert!(std::fs::read_to_string(dir.path().join(out).join("report.html")).unwrap().contains("<h2>Sessions</h2>"));
        read_json(&dir.path().join(out).join("result.json"))["sessions"].clone()
    };
    let real = figures(&format!("run plan --url {url} --quiet"), "real");
    let simulated = figures("simulate plan --block-tokens 16", "simulated");
    assert_eq!(figures("report simulated --plan plan", "again"), simulated);
    assert_eq!(real["unbounded_computed_tokens"], simulated["unbounded_computed_tokens"]);
    let ratio = |sessions: &serde_json::Value| {
        sessions["computed_tokens"].as_f64().unwrap() / sessions["unbounded_computed_tokens"].as_f64().unwrap()
    };
    assert!(ratio(&real) > 2.0, "the scripted server caches nothing: {real}");
    assert!((1.0..1.5).contains(&ratio(&simulated)), "{simulated}");
    assert!((16..24).contains(&simulated["steady"]["turns"].as_u64().unwrap()), "{simulated}");

    run(&dir, 0, "plan -o plan random --requests 2");
    run(&dir, 0, "simulate plan -o plain");
    assert_eq!(read_json(&dir.path().join("plain/result.json"))["sessions"], json!(null));
}
