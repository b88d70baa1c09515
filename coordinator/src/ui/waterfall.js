// Where a request's time went, and why: for the latest request, and for the selected one.

import { $, duration, get, hasFailed, html, modelOf, percent, route, shortName, size, span } from "./common.js";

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

// The phases that the top of the page shows however short they are.
const MAIN_PHASES = ["prefill", "kv.transfer", "decode"];
// The share of a request's time from which a stretch of the axis can be seen, and so needs a label.
const VISIBLE_SHARE = 0.02;

let selected = null;
let latestId = null;

export function outcome({ outcome, retries, met_slo: metSlo, outcome_node: node }) {
  const isLate = outcome === "ok" && metSlo === false;
  const kind = hasFailed({ outcome }) ? "bad" : retries || isLate ? "warn" : "";
  const retried = retries > 0 && `, ${retries} ${retries > 1 ? "retries" : "retry"}`;
  return span(kind, outcome, isLate && ", late", retried, node && ` (${shortName(node)})`);
}

function phaseRow(phase, total) {
  const style = { left: percent(phase.start_us, total), width: percent(phase.duration_us, total) };
  const axis = html("div", { class: "axis" }, html("div", { class: "bar", "data-phase": phase.name, style }));
  const name = span("", phase.name, " ", span("muted", shortName(phase.node ?? "")));
  return html("div", { class: "phase", title: `begins at ${duration(phase.start_us)}` }, name, axis, span("number", duration(phase.duration_us)));
}

// A request's phases, with one more for each visible stretch that none covers. That one belongs to the attempt of its neighbour.
function phasesOf({ phases, total_us: total, outcome }) {
  const gaps = new Map();
  let covered = 0;
  const gap = (name, until, { choice, attempt } = {}) =>
    until - covered > VISIBLE_SHARE * total ? [{ name, start_us: covered, duration_us: until - covered, choice, attempt }] : [];
  for (const phase of phases.toSorted((a, b) => a.start_us - b.start_us)) {
    gaps.set(phase, gap(`wait for ${phase.name}`, phase.start_us, phase));
    covered = Math.max(covered, phase.start_us + phase.duration_us);
  }
  const rest = gap(outcome === "ok" ? "finish the response" : "wait", total, phases.at(-1));
  return [...phases.flatMap((phase) => [...gaps.get(phase), phase]), ...rest];
}

const isOf = (attempt) => (phase) => phase.attempt === attempt.attempt && phase.choice === attempt.choice;
const isOfGateway = (phase) => phase.attempt == null;
const note = (...text) => html("p", { class: "muted" }, ...text);

// The history on disk has no routing decisions.
function routingNote(routing) {
  if (!routing?.reason) return null;
  const terms = Object.entries(COST_TERMS).filter(([term]) => routing.cost[term]);
  const costs = terms.map(([term, name]) => `${name} ${duration(Math.abs(routing.cost[term]))}`).join(", ");
  return note(`Routing: ${routing.reason}. Predicted cost: ${costs || "none"}.`);
}

function attemptBlock(attempt, request) {
  const { transfer } = attempt;
  const cached = attempt.cached.map(({ node, tier, tokens }) => `${tokens} tokens on ${shortName(node)} (${tier})`).join(", ") || "nothing";
  const title = `${request.choices > 1 ? `Choice ${attempt.choice}, attempt` : "Attempt"} ${attempt.attempt}`;
  return html(
    "div",
    { class: "attempt" },
    html("p", {}, html("b", {}, title), ` ${route(attempt)}: `, outcome(attempt)),
    phasesOf(request).filter(isOf(attempt)).map((phase) => phaseRow(phase, request.total_us)),
    note(`Cached: ${cached}.`, transfer && ` KV transfer: ${size(transfer.bytes)}, ${duration(transfer.exposed_us)} of it after prefill.`),
    routingNote(attempt.routing),
  );
}

// Why a request was slow or refused, and who shared its nodes.
function causes(request) {
  const { refusal, bottleneck, waits = [], neighbors = [] } = request;
  const wait = ({ reason, node, duration_us: us }) => `${duration(us)} for ${reason}${node ? ` on ${shortName(node)}` : ""}`;
  const limits = [["TTFT", request.ttft_us, request.slo_ttft_us], ["TPOT", request.itl_us, request.slo_tpot_us]].filter(([, , slo]) => slo);
  const limit = ([name, us, slo]) => `${name} ${duration(us)}, SLO ${duration(slo)}`;
  const neighbor = ({ node, tenant, requests, uncached_tokens: uncached, output_tokens: output }) =>
    `${tenant} on ${shortName(node)} (requests ${requests}, uncached tokens ${uncached}, output tokens ${output})`;
  const lines = [
    refusal && `Refused: ${refusal}`,
    limits.length && `${limits.map(limit).join("; ")}.`,
    bottleneck && `Bottleneck: ${bottleneck}.`,
    waits.length && `Waited ${waits.map(wait).join(", ")}.`,
    neighbors.length && `Beside it ran ${neighbors.map(neighbor).join("; ")}.`,
  ];
  return lines.filter(Boolean).map((line) => html("p", { class: "cause" }, line));
}

function waterfall(request) {
  const { client_request_id: clientId } = request;
  const facts = [new Date(request.at_ms).toLocaleString("en-GB"), request.tenant, modelOf(request), request.gateway, `trace ${request.trace_id}`];
  return [
    html("p", {}, html("b", {}, request.id), " ", outcome(request), ` in ${duration(request.total_us)}`),
    note(facts.join(", "), clientId && `, X-Request-Id ${clientId}`, request.resumed && ". It began at another gateway."),
    ...causes(request),
    ...(request.cache_miss ? [html("p", { class: "miss" }, request.cache_miss.explanation)] : []),
    ...phasesOf(request).filter(isOfGateway).map((phase) => phaseRow(phase, request.total_us)),
    ...request.attempts.map((attempt) => attemptBlock(attempt, request)),
  ];
}

// With `recent`, no gateway reads its disk.
export async function details(id, { recent = false } = {}) {
  const answer = await get(`/ui/requests/${encodeURIComponent(id)}${recent ? "?recent=1" : ""}`);
  return answer.requests;
}

export async function drawSelected() {
  const wanted = selected;
  if (!wanted || wanted.isFinal) return;

  let content;
  try {
    const requests = await details(wanted.id, { recent: wanted.isRunning });
    wanted.isRunning = requests.some((request) => request.outcome === "running");
    wanted.isFinal = !wanted.isRunning;
    content = requests.flatMap(waterfall);
  } catch (error) {
    wanted.isFinal = error.status === 404;
    content = [html("p", { class: "bad" }, error.message)];
  }
  if (wanted === selected) $("waterfall").replaceChildren(...content);
}

export function markSelected() {
  for (const row of $("requests").children) row.classList.toggle("selected", row.dataset.id === selected?.id);
}

export function select(id) {
  selected = { id, isRunning: false, isFinal: false };
  markSelected();
  return drawSelected();
}

// The main phases of a request's last choice, and how each of its attempts ended.
function outline(request) {
  const choice = request.attempts.at(-1)?.choice;
  const isShown = (phase) => MAIN_PHASES.includes(phase.name) || phase.duration_us > VISIBLE_SHARE * request.total_us;
  const own = request.phases.filter((phase) => (isOfGateway(phase) || phase.choice === choice) && isShown(phase));
  const rows = (isWanted) => phasesOf({ ...request, phases: own }).filter(isWanted).map((phase) => phaseRow(phase, request.total_us));
  const ending = (attempt) => {
    const { transfer } = attempt;
    const moved = transfer ? `${size(transfer.bytes)} of KV moved, ${duration(transfer.exposed_us)} of it after prefill` : "no KV transfer";
    return note(`${route(attempt)}: `, attempt.outcome === "ok" ? `${moved}.` : outcome(attempt));
  };

  const attempts = request.attempts.filter((attempt) => attempt.choice === choice);
  const ofAttempts = attempts.flatMap((attempt) => [...rows(isOf(attempt)), ending(attempt)]);
  return [...rows(isOfGateway), ...ofAttempts, ...(attempts.length ? [] : [note(outcome(request))])];
}

export async function drawLatest(state) {
  const id = state.requests.findLast((request) => request.outcome !== "running")?.id;
  if (!id || id === latestId) return;

  // The record may have left memory already. The last one then stays.
  const request = (await details(id, { recent: true }).catch(() => [])).at(-1);
  if (!request) return;
  latestId = id;
  $("latest-phases").replaceChildren(...outline(request));
  $("latest-more").hidden = false;
}

$("latest-more").addEventListener("click", () => select(latestId));
