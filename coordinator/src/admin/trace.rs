//! `millctl cache record`: the traffic of all gateways as a trace.

use std::time::Instant;

use millrace_admin::report::ReportQuery;
use millrace_admin::trace::{TracePoll, TraceRows};
use millrace_admin::{Error, Request};
use millrace_telemetry::trace::unix_ms;

use super::{Admin, report};

impl Admin {
    /// The requests that have ended on any gateway since this recorder's last poll. The first poll starts the recording.
    pub(super) async fn poll_trace(&self, poll: &TracePoll) -> Result<TraceRows, Error> {
        let now = Instant::now();
        let filter = ReportQuery { model: poll.model.clone(), tenant: poll.tenant.clone(), ..ReportQuery::default() };
        self.check_which(&filter)?;

        let polled = self.dispatcher.journal().cache.recording.lock().poll(now, poll.recorder, poll.last);
        let (own, dropped) =
            polled.ok_or_else(|| Error::conflict("another `millctl cache record` is running, or ran until seconds ago"))?;
        let wanted = own.into_iter().filter(|row| report::takes(&filter, &row.model, Some(&row.tenant)));
        let rows = wanted.map(|row| row.into_trace()).collect();
        let mut trace = TraceRows { now_ms: unix_ms(now), rows, dropped, missing: Vec::new() };
        if poll.here {
            return Ok(trace);
        }

        let request = Request::Trace(TracePoll { here: true, ..poll.clone() });
        for (id, answer) in self.ask_others::<TraceRows>(request.encode(false)).await {
            match answer {
                Some(theirs) => {
                    trace.rows.extend(theirs.rows);
                    trace.dropped += theirs.dropped;
                }
                None => trace.missing.push(self.config.replica_name(id)),
            }
        }
        Ok(trace)
    }
}
