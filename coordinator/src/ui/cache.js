// The cache report: each model's hit rate, why tokens missed, what would help, and the hit rate at other sizes.

import { $, duration, html, size, span, svg } from "./common.js";

const CAUSES = {
  new: "No earlier prompt had them",
  changed: "The client changed something before them",
  evicted: "The cache was full",
  passed_over: "They were on another node",
  no_state: "No state to continue from",
  bypassed: "The request skips the cache",
  slow_storage: "Reading was slower than computing",
  storage_down: "Their storage was down",
  damaged: "Their file was damaged",
  deleted: "An operator deleted them",
  unwritten: "They left memory before their write",
  holder_busy: "Their node was too busy to send them",
  node_lost: "Their node stopped",
  stalled: "Their source did not answer in time",
  transfer_failed: "Their KV transfer failed",
  in_flight: "Another request was computing them",
  unknown: "The gateway cannot tell",
};
const TENANTS_MAX = 10;

// The models whose tables by tenant and tier are open. Each poll draws them anew.
const opened = new Set();
let chosen = null;
let latest = null;

const percent = (share) => (share == null ? "–" : `${(100 * share).toFixed(1)} %`);

function period(ms) {
  const [count, unit] = [[ms / 864e5, "days"], [ms / 36e5, "hours"], [ms / 6e4, "minutes"]].find(([count]) => count >= 2) ?? [ms / 1e3, "seconds"];
  return `${Math.round(count)} ${unit}`;
}

function table(name, heads, rows) {
  const cells = (tag, texts) => html("tr", {}, texts.map((text, at) => html(tag, { class: at ? "number" : "" }, text)));
  return html("table", { "data-table": name }, html("thead", {}, cells("th", heads)), html("tbody", {}, rows.map((row) => cells("td", row))));
}

function curve(points, warnings) {
  const last = points.length - 1;
  const now = points.findIndex((point) => point.factor === 1);
  const tip = (point, x) => svg("rect", { x: x - 0.5, y: 0, width: 1, height: 1 }, svg("title", {}, `${size(point.bytes)}: ${percent(point.hit_rate)}`));
  const area = svg(
    "svg",
    { viewBox: `0 0 ${last} 1`, preserveAspectRatio: "none", role: "img", "aria-label": "Predicted hit rate by cache size" },
    svg("path", { class: "grid", d: `${[0, 0.5, 1].map((y) => `M0,${y}H${last}`).join("")}M${now},0V1` }),
    svg("path", { class: "hits", d: points.map((point, x) => `${x ? "L" : "M"}${x},${1 - point.hit_rate}`).join("") }),
    points.map(tip),
  );
  const labels = (kind, texts) => html("div", { class: kind }, texts.map((text) => span("", text)));
  return html(
    "div",
    {},
    html("p", { class: "muted" }, `Predicted hit rate: ${percent(points[now - 1].hit_rate)} at half the size, ${percent(points[now + 1].hit_rate)} at twice.`),
    html("div", { class: "chart" }, labels("y", ["100 %", "50 %", "0"]), area, labels("x", [size(points[0].bytes), `${size(points[now].bytes)} now`, size(points[last].bytes)])),
    warnings.map((warning) => html("p", { class: "warn" }, warning.text)),
  );
}

function causes(model) {
  const missed = Object.entries(model.missed_tokens).filter(([, tokens]) => tokens).toSorted(([, a], [, b]) => b - a);
  const row = ([cause, tokens]) => [html("div", {}, html("code", {}, cause), " ", span("muted", CAUSES[cause] ?? "")), percent(tokens / model.prompt_tokens)];
  return table("causes", ["Why tokens missed", "Of prompt tokens"], missed.map(row));
}

function advice(actions) {
  const item = (action) => html("li", {}, html("b", {}, `+${(100 * action.gain).toFixed(1)} points. `), action.text);
  const list = actions.length ? html("ol", {}, actions.map(item)) : html("p", {}, "None. No known action would raise the hit rate by a point or more.");
  return html("div", { class: "advice" }, html("h3", {}, "Advice"), list);
}

function breakdown(model, tenants) {
  const tiers = Object.entries(model.tiers).filter(([, tier]) => tier.cached_tokens);
  const own = tenants.filter((tenant) => tenant.model === model.model).toSorted((a, b) => b.prompt_tokens - a.prompt_tokens);
  const tenantRow = (tenant) => [tenant.tenant, percent(tenant.hit_rate), duration(tenant.saved_prefill_us)];
  const tierRow = ([name, tier]) => [name, percent(tier.cached_tokens / model.prompt_tokens), duration(tier.saved_prefill_us)];
  const toggle = (event) => (event.target.open ? opened.add(model.model) : opened.delete(model.model));
  return html(
    "details",
    { toggle, ...(opened.has(model.model) && { open: "" }) },
    html("summary", { class: "muted" }, "Hits by tenant and tier"),
    html(
      "div",
      { class: "report" },
      table("tenants", ["Tenant", "Hit rate", "Prefill saved"], own.slice(0, TENANTS_MAX).map(tenantRow)),
      table("tiers", ["Hit in", "Of prompt tokens", "Prefill saved"], tiers.map(tierRow)),
    ),
  );
}

function ofModel(model, report) {
  if (!model.prompt_tokens) return [html("p", { class: "muted" }, `${model.model}: no requests in this period.`)];
  const saved = `, which saved ${model.saved_prefill_us < 12e7 ? duration(model.saved_prefill_us) : period(model.saved_prefill_us / 1e3)} of prefill.`;
  return [
    html("p", { class: "hit-rate" }, html("strong", {}, percent(model.hit_rate)), ` of the prompt tokens of ${model.model} hit in the last ${period(report.period_ms)}${saved}`),
    html("div", { class: "report" }, causes(model), advice(model.advice), model.curve?.length > 0 && curve(model.curve, model.warnings)),
    breakdown(model, report.tenants),
  ];
}

// One model is shown at a time: the chosen one, or else the busiest.
function choose(models) {
  const menu = $("cache-model");
  const names = models.map((model) => model.model).toSorted();
  if ([...menu.options].map((option) => option.value).join() !== names.join()) menu.replaceChildren(...names.map((name) => new Option(name)));
  menu.hidden = models.length < 2;

  const model = models.find((model) => model.model === chosen) ?? models.toSorted((a, b) => b.prompt_tokens - a.prompt_tokens)[0];
  menu.value = model?.model;
  return model ? [model] : [];
}

export function drawCache(report) {
  latest = report;
  const { models } = report;
  const partial = [...report.missing, ...report.restarted];
  const note = partial.length > 0 && [html("p", { class: "warn" }, `Some requests of ${partial.join(", ")} are not counted.`)];
  // The report appears with the first request. It then stays, since its menu may choose a period without any.
  if (models.some((model) => model.prompt_tokens)) $("cache").hidden = false;
  $("cache-report").replaceChildren(...choose(models).flatMap((model) => ofModel(model, report)), ...(note || []));
}

$("cache-model").addEventListener("change", (event) => {
  chosen = event.target.value;
  drawCache(latest);
});
