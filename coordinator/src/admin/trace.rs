//! `millctl cache record`: the traffic of all gateways as a trace.

use std::time::Instant;

use millrace_net::telemetry::trace::unix_ms;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Admin;
use super::report::Which;
use super::view::with;

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Poll {
    recorder: u64,
    #[serde(default)]
    last: bool,
    #[serde(flatten)]
    which: Which,
}

impl Admin {
    /// The requests that have ended on any gateway since this recorder's last poll. The first poll starts the recording.
    pub(super) async fn poll_trace(&self, poll: &Poll) -> Result<Value, String> {
        let now = Instant::now();
        self.check_which(&poll.which)?;
        let polled = self.dispatcher.journal().cache.recording.lock().poll(now, poll.recorder, poll.last);
        let (own, mut dropped) = polled.ok_or("conflict: another `millctl cache record` is running, or ran until seconds ago")?;
        let wanted = own.iter().filter(|row| poll.which.takes(&row.model, Some(&row.tenant)));
        let (mut rows, mut missing): (Vec<Value>, _) = (wanted.map(|row| json!(row)).collect(), Vec::new());
        if !poll.which.here {
            for (id, answer) in self.ask_others(with(json!(poll), json!({"q": "trace", "here": true}))).await {
                missing.extend(answer.is_none().then(|| self.config.replica_name(id)));
                let answer = answer.unwrap_or_default();
                rows.extend(answer["rows"].as_array().into_iter().flatten().cloned());
                dropped += answer["dropped"].as_u64().unwrap_or(0);
            }
        }
        Ok(json!({"now_ms": unix_ms(now), "rows": rows, "dropped": dropped, "missing": missing}))
    }
}
