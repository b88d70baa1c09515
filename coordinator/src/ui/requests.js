// The table of recent requests, and the waterfalls of the latest one and of the selected one.

import { $, duration, get, html, percent, shortName, size, span } from "./common.js";

const COST_TERMS = {
  queue_us: "prefill queue",
  prefill_us: "prefill",
  tail_us: "KV transfer",
  wait_us: "decode queue",
  decode_us: "decode",
  harm_us: "delay to other requests",
  slo_us: "SLO penalty",
  spread_us: "replication credit",
};

// The phases that the top of the page shows however short they are, and how long it stays with one request.
const MAIN_PHASES = ["prefill", "kv.transfer", "decode"];
const LATEST_MS = 5000;
// The share of a request's time from which a stretch of the axis can be seen, and so needs a label.
const VISIBLE_SHARE = 0.02;

let selected = null;
let latest = null;

export const route = ({ prefill, decode }) => (prefill == null ? "–" : [...new Set([prefill, decode])].map(shortName).join(" → "));
const modelOf = ({ model, adapter }) => (adapter ? `${adapter} (adapter of ${model})` : (model ?? "–"));
export const hasFailed = ({ outcome }) => !["ok", "running", "cancelled", "drained"].includes(outcome);

function outcome({ outcome, retries, outcome_node: node }) {
  const kind = hasFailed({ outcome }) ? "bad" : retries ? "warn" : "";
  return span(kind, outcome, retries > 0 && `, ${retries} ${retries > 1 ? "retries" : "retry"}`, node && ` (${shortName(node)})`);
}

// Rows are kept between polls, so that focus stays and a click never lands on a row that has just been replaced.
export function drawRequests(state) {
  const body = $("requests");
  const old = new Map([...body.children].map((row) => [row.dataset.key, row]));
  for (const request of state.requests) {
    const { id } = request;
    const key = `${request.gateway} ${id} ${request.trace_id}`;
    const keydown = (event) => event.key === "Enter" && select(id);
    const row = old.get(key) ?? html("tr", { "data-key": key, "data-id": id, tabindex: 0, click: () => select(id), keydown });
    if (!old.delete(key)) body.insertBefore(row, [...body.children].find((other) => other.dataset.at <= request.at_ms) ?? null);
    if (row.dataset.outcome && row.dataset.outcome !== "running") continue;
    Object.assign(row.dataset, { outcome: request.outcome, at: request.at_ms });
    row.dataset.words = [id, request.trace_id, request.tenant, request.model, request.adapter, request.prefill, request.decode, request.outcome].join(" ");
    row.dataset.failed = hasFailed(request);
    const number = (label, text) => html("td", { class: "number", "data-label": label }, text);
    const model = html("div", { class: "model muted", title: modelOf(request) }, modelOf(request));
    row.replaceChildren(
      html("td", {}, new Date(request.at_ms).toLocaleTimeString("en-GB")),
      html("td", { class: "outcome" }, outcome(request)),
      html("td", { class: "tenant", title: request.tenant }, request.tenant),
      number("Prompt", request.prompt_tokens),
      number("Cached", request.cached_tokens),
      number("Output", request.output_tokens),
      number("TTFT", duration(request.ttft_us)),
      number("Total", duration(request.total_us)),
      html("td", { class: "route", title: [...new Set([request.prefill, request.decode])].join(" → ") }, model, route(request)),
    );
  }
  old.forEach((row) => row.remove());
  markSelected();
  filterRows();
}

function filterRows() {
  const words = $("filter").value.toLowerCase().split(" ");
  for (const row of $("requests").children) {
    const matches = words.every((word) => row.dataset.words.toLowerCase().includes(word));
    row.hidden = !matches || ($("only-errors").checked && row.dataset.failed === "false");
  }
}
for (const id of ["filter", "only-errors"]) $(id).addEventListener("input", filterRows);

function markSelected() {
  for (const row of $("requests").children) row.classList.toggle("selected", row.dataset.id === selected?.id);
}

function phaseRow(phase, total) {
  const style = { left: percent(phase.start_us, total), width: percent(phase.duration_us, total) };
  const axis = html("div", { class: "axis" }, html("div", { class: "bar", "data-phase": phase.name, style }));
  const name = span("", phase.name, " ", span("muted", shortName(phase.node ?? "")));
  return html("div", { class: "phase", title: `begins at ${duration(phase.start_us)}` }, name, axis, span("number", duration(phase.duration_us)));
}

// A request's phases, with one more for each visible stretch that none covers. That one belongs to the attempt of its neighbour.
function phasesOf({ phases, total_us: total }) {
  const gaps = new Map();
  let covered = 0;
  const gap = (name, until, { choice, attempt } = {}) =>
    until - covered > VISIBLE_SHARE * total ? [{ name, start_us: covered, duration_us: until - covered, choice, attempt }] : [];
  for (const phase of phases.toSorted((a, b) => a.start_us - b.start_us)) {
    gaps.set(phase, gap(`wait for ${phase.name}`, phase.start_us, phase));
    covered = Math.max(covered, phase.start_us + phase.duration_us);
  }
  return [...phases.flatMap((phase) => [...gaps.get(phase), phase]), ...gap("finish the response", total, phases.at(-1))];
}

function attemptBlock(attempt, request) {
  const { routing, transfer } = attempt;
  const phases = phasesOf(request).filter((phase) => phase.attempt === attempt.attempt && phase.choice === attempt.choice);
  const cached = attempt.cached.map(({ node, tier, tokens }) => `${tokens} tokens on ${shortName(node)} (${tier})`).join(", ") || "nothing";
  const terms = Object.entries(COST_TERMS).filter(([term]) => routing?.cost?.[term]);
  const costs = terms.map(([term, name]) => `${name} ${duration(Math.abs(routing.cost[term]))}`).join(", ");
  const title = `${request.choices > 1 ? `Choice ${attempt.choice}, attempt` : "Attempt"} ${attempt.attempt}`;
  return html(
    "div",
    { class: "attempt" },
    html("p", {}, html("b", {}, title), ` ${route(attempt)}: `, outcome(attempt)),
    phases.map((phase) => phaseRow(phase, request.total_us)),
    html("p", { class: "muted" }, `Cached: ${cached}.`, transfer && ` KV transfer: ${size(transfer.bytes)}, ${duration(transfer.exposed_us)} of it after prefill.`),
    routing && html("p", { class: "muted" }, `Routing: ${routing.reason}. Predicted cost: ${costs || "none"}.`),
  );
}

const waterfall = (request) => [
  html("p", {}, html("b", {}, request.id), " ", outcome(request), ` in ${duration(request.total_us)}`),
  html("p", { class: "muted" }, `${modelOf(request)}, ${request.gateway}, trace ${request.trace_id}`),
  ...(request.cache_miss ? [html("p", { class: "miss" }, request.cache_miss.explanation)] : []),
  ...phasesOf(request).filter((phase) => phase.attempt == null).map((phase) => phaseRow(phase, request.total_us)),
  ...request.attempts.map((attempt) => attemptBlock(attempt, request)),
];

export const details = async (id) => (await get(`/ui/requests/${encodeURIComponent(id)}`)).requests;

export async function drawSelected() {
  const wanted = selected;
  if (!wanted || wanted.final) return;
  let content;
  try {
    const requests = await details(wanted.id);
    wanted.final = requests.every((request) => request.outcome !== "running");
    content = requests.flatMap(waterfall);
  } catch (error) {
    content = [html("p", { class: "bad" }, error.message)];
  }
  if (wanted === selected) $("waterfall").replaceChildren(...content);
}

export function select(id) {
  selected = { id, final: false };
  markSelected();
  return drawSelected();
}

// Prefers a request with a KV transfer, which is what a newcomer has come to see.
export async function drawLatest(state) {
  const done = state.requests.filter((request) => request.outcome === "ok").sort((a, b) => b.at_ms - a.at_ms);
  const id = (done.find((request) => request.decode && request.decode !== request.prefill) ?? done[0])?.id;
  if (!id || id === latest?.id || Date.now() < latest?.until) return;

  // The record may be gone already. The last one then stays.
  const [request] = await details(id).catch(() => []);
  const attempt = request?.attempts.at(-1);
  if (!attempt) return;
  latest = { id, until: Date.now() + LATEST_MS };

  // The time of earlier attempts and of other choices becomes a wait.
  const isOwn = (phase) => phase.attempt == null || (phase.attempt === attempt.attempt && phase.choice === attempt.choice);
  const isShown = (phase) => MAIN_PHASES.includes(phase.name) || phase.duration_us > VISIBLE_SHARE * request.total_us;
  const phases = phasesOf({ ...request, phases: request.phases.filter((phase) => isOwn(phase) && isShown(phase)) });
  const { transfer } = attempt;
  const moved = transfer ? `${size(transfer.bytes)} of KV moved, ${duration(transfer.exposed_us)} of it after prefill` : "no KV transfer";
  $("latest-phases").replaceChildren(...phases.map((phase) => phaseRow(phase, request.total_us)), html("p", { class: "muted" }, `${route(attempt)}: ${moved}.`));
  $("latest-more").hidden = false;
}
$("latest-more").addEventListener("click", () => select(latest.id));
