// A past period, from the gateways' request history. While one is shown, the charts and the table of requests do not follow the polls.

import { drawPeriodCharts } from "./charts.js";
import { $, get, html } from "./common.js";
import { drawRequests } from "./requests.js";

const FIRST_OFFER_MS = 3_600_000;

const fields = $("when").elements;
let shown = null;

export const isLive = () => shown === null;

const timeOf = (ms) => new Date(ms).toLocaleString("en-GB");

// A `datetime-local` input has no time zone.
const inputValue = (ms) => new Date(ms - new Date(ms).getTimezoneOffset() * 60_000).toISOString().slice(0, 16);

function tell(kind, sentences) {
  $("when-notes").replaceChildren(...sentences.map((sentence) => html("p", { class: kind }, sentence)));
}

function notesOf({ gaps, missing, requests, limit }) {
  const gap = ({ gateway, since_ms: since, until_ms: until, records, cause }) =>
    `${gateway} lacks ${records ?? "some"} records from ${timeOf(since)} to ${timeOf(until)}: ${cause}.`;
  return [
    ...gaps.map(gap),
    missing.length > 0 && `The requests of ${missing.join(", ")} are missing: no answer.`,
    requests.length === 0 && "No such request is recorded in this period.",
    requests.length >= limit && `The charts count all requests. The table has the last ${limit}.`,
  ].filter(Boolean);
}

function setPeriod(period) {
  shown = period;
  $("live").disabled = isLive();
  $("recent-title").textContent = period ? "Requests in the period" : "Recent requests";
  $("figures").replaceChildren();
  drawRequests([]);
  tell("", []);
}

async function load(period) {
  setPeriod(period);
  try {
    const answer = await get(`/ui/period?since_ms=${period.since}&until_ms=${period.until}&troubled=${Number($("troubled").checked)}`);
    if (period !== shown) return;
    drawPeriodCharts(period, answer);
    drawRequests(answer.requests);
    tell("warn", notesOf(answer));
  } catch (error) {
    if (period === shown) tell("bad", [error.message]);
  }
}

$("when").addEventListener("submit", (event) => {
  event.preventDefault();
  const [since, until] = [fields.since, fields.until].map((input) => new Date(input.value).getTime());
  if (since < until) load({ since, until });
  else tell("bad", ["The period must end after it begins."]);
});
$("live").addEventListener("click", () => setPeriod(null));
// The gateways filter a past period, because it may have more requests than the table holds.
$("troubled").addEventListener("input", () => shown && load({ ...shown }));

fields.since.value = inputValue(Date.now() - FIRST_OFFER_MS);
fields.until.value = inputValue(Date.now() + 60_000);
