// The cache report: what each model's cache saves, why tokens missed, and the hit rate at other sizes.

import { $, duration, html, size, span, svg } from "./common.js";

const CAUSES = { new: "new", changed: "changed", evicted: "evicted", passed_over: "on another node", no_state: "no state", bypassed: "bypassed" };

const percent = (share) => (share == null ? "–" : `${(100 * share).toFixed(1)} %`);

function table(name, heads, rows) {
  const cells = (tag, texts) => html("tr", {}, texts.map((text, at) => html(tag, { class: at ? "number" : "" }, text)));
  return html("table", { "data-table": name }, html("thead", {}, cells("th", heads)), html("tbody", {}, rows.map((row) => cells("td", row))));
}

function curve(points) {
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
  );
}

function ofModel(model, tenants) {
  if (!model.prompt_tokens) return [html("p", { class: "muted" }, `${model.model}: no requests yet.`)];
  const share = (tokens) => percent(tokens / model.prompt_tokens);
  const tiers = Object.entries(model.tiers).filter(([, tier]) => tier.cached_tokens);
  const causes = Object.entries(model.missed_tokens).filter(([, tokens]) => tokens);
  const own = tenants.filter((tenant) => tenant.model === model.model).toSorted((a, b) => b.prompt_tokens - a.prompt_tokens);
  return [
    html("p", {}, html("b", {}, model.model), `: ${percent(model.hit_rate)} of prompt tokens hit, which saved ${duration(model.saved_prefill_us)} of prefill.`),
    html(
      "div",
      { class: "report" },
      table("tenants", ["Tenant", "Hit rate", "Saved"], own.slice(0, 10).map((tenant) => [tenant.tenant, percent(tenant.hit_rate), duration(tenant.saved_prefill_us)])),
      table("tiers", ["Hit in", "Tokens", "Saved"], tiers.map(([name, tier]) => [name, share(tier.cached_tokens), duration(tier.saved_prefill_us)])),
      table("causes", ["Missed as", "Tokens"], causes.map(([cause, tokens]) => [CAUSES[cause] ?? cause, share(tokens)])),
      model.curve?.length > 0 && curve(model.curve),
    ),
  ];
}

export function drawCache({ models, tenants }) {
  $("cache-report").replaceChildren(...models.flatMap((model) => ofModel(model, tenants)));
}
