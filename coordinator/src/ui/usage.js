// Usage of the last 30 days: a bar for each day, divided among the tenants.

import { $, html, span, sum } from "./common.js";

const DAY_MS = 86_400_000;
// Further tenants share the last colour.
const COLOURS = 5;
const OTHERS = "(others)";

const count = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 }).format;
const gibHours = (value) => `${count(value)} GiB-hours`;

function engineTime(us) {
  const [unit, name] = [[3600e6, "h"], [60e6, "min"], [1e6, "s"]].find(([unit]) => us >= unit) ?? [1e3, "ms"];
  return `${count(us / unit)} ${name}`;
}

const FORMATS = { engine_us: engineTime, disk_kv_gib_hours: gibHours, shared_kv_gib_hours: gibHours };

let latest = null;

function daysOf({ since, until }) {
  const first = Date.parse(since);
  return Array.from({ length: (Date.parse(until) - first) / DAY_MS + 1 }, (_, day) => new Date(first + day * DAY_MS).toISOString().slice(0, 10));
}

// The tenants that get a colour, largest first, each with its rows.
function seriesOf(rows, field) {
  const total = ([, rows]) => sum(rows, (row) => row[field]);
  const tenants = [...Map.groupBy(rows, (row) => row.tenant)].filter(total).toSorted((a, b) => total(b) - total(a));
  if (tenants.length <= COLOURS) return tenants;
  return [...tenants.slice(0, COLOURS - 1), [OTHERS, tenants.slice(COLOURS - 1).flatMap(([, rows]) => rows)]];
}

function draw() {
  $("usage").hidden = !latest?.rows.length;
  if ($("usage").hidden) return;

  const field = $("usage-field").value;
  const format = FORMATS[field] ?? count;
  const series = seriesOf(latest.rows, field);
  const days = daysOf(latest);
  const amount = (rows, day) => sum(rows, (row) => (row.day === day ? row[field] : 0));
  const top = Math.max(...days.map((day) => amount(latest.rows, day)));

  const bar = (day) => {
    const parts = series.map(([tenant, rows], colour) => ({ tenant, colour, value: amount(rows, day) })).filter((part) => part.value);
    const title = [day, ...parts.map((part) => `${part.tenant} ${format(part.value)}`)].join("\n");
    return html("div", { title }, parts.map((part) => html("div", { class: `series-${part.colour}`, style: { height: `${(100 * part.value) / top}%` } })));
  };
  const labels = (kind, texts) => html("div", { class: kind }, texts.map((text) => span("", text)));
  const key = ([tenant, rows], colour) => span("", html("i", { class: `series-${colour}` }), `${tenant} ${format(sum(rows, (row) => row[field]))}`);
  $("usage-chart").replaceChildren(
    html(
      "div",
      { class: "chart" },
      labels("y", top ? [format(top), format(top / 2), "0"] : ["", "", "0"]),
      html("div", { class: "days", role: "img", "aria-label": "Usage by day and tenant" }, days.map(bar)),
      labels("x", [latest.since, latest.until]),
    ),
    html("p", { class: "legend muted" }, series.map(key)),
  );
}

export function drawUsage(usage) {
  latest = usage;
  draw();
}

$("usage-field").addEventListener("change", draw);
