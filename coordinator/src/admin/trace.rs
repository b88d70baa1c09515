//! `millctl cache record`: the traffic of all gateways as a trace.

use std::time::Instant;

use millrace_admin::report::ReportQuery;
use millrace_admin::trace::{TracePoll, TraceRows};
use millrace_admin::{Error, Request};
use millrace_telemetry::trace::unix_ms;

use super::Admin;

impl Admin {
    /// The requests that have ended on any gateway since this recorder's last poll. The first poll starts the recording.
    pub(super) async fn poll_trace(&self, poll: &TracePoll) -> Result<TraceRows, Error> {
        let now = Instant::now();
        let filter = ReportQuery { model: poll.model.clone(), tenant: poll.tenant.clone(), ..ReportQuery::default() };
        self.check_which(&filter)?;

        // The requests of two models would be replayed as one model's.
        let model = poll.model.as_deref().and_then(|name| self.models().named(name)).unwrap_or(self.models().first()).name();
        let polled = self.dispatcher.journal().poll_trace(poll.recorder, poll.last);
        let (own, dropped) =
            polled.ok_or_else(|| Error::conflict("another `millctl cache record` is running, or ran until seconds ago"))?;
        let wanted = own.into_iter().filter(|row| poll.tenant.as_ref().is_none_or(|tenant| *tenant == row.line.tenant));
        let (rows, others): (Vec<_>, Vec<_>) = wanted.partition(|row| row.model == model);
        let mut trace = TraceRows {
            now_ms: unix_ms(now),
            rows: rows.into_iter().map(|row| row.line).collect(),
            dropped,
            model: model.to_owned(),
            of_other_models: others.len() as u64,
            missing: Vec::new(),
        };
        if poll.here {
            return Ok(trace);
        }

        let request = Request::Trace(TracePoll { here: true, model: Some(trace.model.clone()), ..poll.clone() });
        for (id, answer) in self.ask_others::<TraceRows>(request.encode(false)).await {
            match answer {
                Some(theirs) => {
                    trace.rows.extend(theirs.rows);
                    trace.dropped += theirs.dropped;
                    trace.of_other_models += theirs.of_other_models;
                }
                None => trace.missing.push(self.config.replica_name(id)),
            }
        }
        Ok(trace)
    }
}
