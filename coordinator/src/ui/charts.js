// The charts of the traffic: live for the last 15 minutes, or of a past period.

import { $, duration, html, size, span, sum, svg } from "./common.js";

const BUCKET_MS = 10_000;
const BUCKETS = 90;
const HEADLINE_BUCKETS = 6;

const total = (slice, field) => sum(slice.buckets, (bucket) => bucket[field]);
const rate = (field) => (slice) => total(slice, field) / slice.seconds;
const share = (part, whole) => (slice) => (total(slice, whole) ? (100 * total(slice, part)) / total(slice, whole) : null);
const digits = (value) => String(Number(value.toPrecision(value < 10 ? 2 : 3)));
const percent = (value) => `${digits(value)} %`;

// Pairs of a latency and its number of requests.
const countsOf = (buckets, field) => buckets.flatMap((bucket) => Object.entries(bucket[field])).map(([us, count]) => [Number(us), count]);

function quantileOf(counts, share) {
  let left = share * sum(counts, ([, count]) => count);
  return counts.toSorted(([a], [b]) => a - b).find(([, count]) => (left -= count) <= 0)?.[0] ?? null;
}

// The fields in `bounds` count requests whose latency is only known to be longer. They can raise a quantile, but not lower it.
function latency(title, field, bounds = []) {
  const measured = (slice, share) => quantileOf(countsOf(slice.buckets, field), share);
  const quantile = (share) => (slice) => {
    const least = measured(slice, share);
    const longer = bounds.flatMap((name) => countsOf(slice.buckets, name)).filter(([us]) => us > least);
    return quantileOf([...countsOf(slice.buckets, field), ...longer], share);
  };
  const text = (slice, share) => (quantile(share)(slice) > measured(slice, share) ? "≥ " : "") + duration(quantile(share)(slice));
  const lines = { p95: quantile(0.95), p50: quantile(0.5) };
  return { title, format: duration, lines, headline: (slice) => text(slice, 0.5), note: (slice) => span("warn", `p95 ${text(slice, 0.95)}`) };
}

const arrivals = (slice) => total(slice, "arrivals") / slice.seconds;

// The last line of each is its headline.
const CHARTS = [
  {
    title: "Requests",
    format: (value) => `${digits(value)}/s`,
    lines: { errors: rate("errors"), late: rate("late"), ended: rate("requests"), arrived: arrivals },
    note: (slice) => span(total(slice, "errors") ? "bad" : "muted", `${percent(share("errors", "requests")(slice) ?? 0)} errors`),
  },
  latency("Time to first token", "ttft_us", ["waiting_us", "unanswered_us"]),
  latency("Inter-token latency", "itl_us"),
  { title: "Output tokens", format: (value) => `${digits(value)}/s`, lines: { tokens: rate("output_tokens") } },
  { title: "Prefix cache hit rate", format: percent, top: 100, lines: { hits: share("cached_tokens", "prompt_tokens") } },
  { title: "KV transfer", format: (bytes) => `${size(bytes)}/s`, round: (most) => 2 ** Math.ceil(Math.log2(most)), lines: { bytes: rate("kv_bytes") } },
];

// The least of 1, 2, 5, 10, 20 and so on that is not below `most`.
function roundUp(most) {
  const unit = 10 ** Math.floor(Math.log10(most));
  return unit * [1, 2, 5, 10].find((step) => step * unit >= most);
}

// A bucket without a value is a gap, and a value between two gaps is a dot.
function pathOf(values, top) {
  const step = (value, x) => (value == null ? "" : `${values[x - 1] == null ? "M" : "L"}${x + 0.5},${1 - value / top}h0`);
  return values.map(step).join("");
}

// `times` are the labels of the axis.
function plot(chart, slices, times) {
  const lines = Object.entries(chart.lines).map(([name, value]) => [name, slices.map((slice) => (slice.isDrawn ? value(slice) : null))]);
  const most = Math.max(...lines.flatMap(([, values]) => values));
  const top = chart.top ?? (most > 0 ? (chart.round ?? roundUp)(most) : 1);
  const tip = (slice, x) => {
    const values = lines.filter(([, values]) => values[x] != null).map(([name, values]) => `${name} ${chart.format(values[x])}`);
    return svg("rect", { x, y: 0, width: 1, height: 1 }, svg("title", {}, [new Date(slice.at_ms).toLocaleString("en-GB"), ...values].join("\n")));
  };
  const area = svg(
    "svg",
    { viewBox: `0 0 ${slices.length} 1`, preserveAspectRatio: "none", role: "img", "aria-label": `${chart.title}, from ${times[0]} to ${times.at(-1)}` },
    svg("path", { class: "grid", d: [0, 0.5, 1].map((y) => `M0,${y}H${slices.length}`).join("") }),
    lines.map(([name, values]) => svg("path", { class: name, d: pathOf(values, top) })),
    slices.map(tip),
  );
  const labels = (kind, texts) => html("div", { class: kind }, texts.map((text) => span("", text)));
  const ticks = most > 0 || chart.top ? [chart.format(top), chart.format(top / 2), "0"] : ["", "", "0"];
  const key = lines.length > 1 && html("div", { class: "key" }, lines.toReversed().map(([name]) => span(name, name)));
  return html("div", { class: "chart" }, labels("y", ticks), area, labels("x", times), key);
}

// The headlines are of the slices in `summed`, which `when` names.
function draw({ slices, times, summed, when }) {
  const whole = { buckets: summed.flatMap((slice) => slice.buckets), seconds: sum(summed, (slice) => slice.seconds) };
  const card = (chart) => {
    const value = Object.values(chart.lines).at(-1)(whole);
    const headline = html("strong", {}, value == null ? "–" : (chart.headline?.(whole) ?? chart.format(value)));
    return html("div", { class: "card" }, html("h2", {}, chart.title), headline, chart.note?.(whole), span("period muted", when), plot(chart, slices, times));
  };
  $("figures").replaceChildren(...CHARTS.map(card));
}

export function drawPeriodCharts({ since, until }, { history, bucket_ms: bucketMs, gaps }) {
  const byTime = Map.groupBy(history, (bucket) => bucket.at_ms);
  const first = since - (since % bucketMs);
  const slices = Array.from({ length: Math.ceil((until - first) / bucketMs) }, (_, index) => {
    const at_ms = first + index * bucketMs;
    const seconds = (Math.min(until, at_ms + bucketMs) - Math.max(since, at_ms)) / 1000;
    // An empty bucket in a gap of the history does not mean that there was no traffic.
    const isLost = !byTime.has(at_ms) && gaps.some((gap) => gap.since_ms < at_ms + bucketMs && at_ms <= gap.until_ms);
    return { at_ms, buckets: byTime.get(at_ms) ?? [], seconds, isDrawn: !isLost };
  });

  const isOneDay = new Date(since).toDateString() === new Date(until).toDateString();
  const format = new Intl.DateTimeFormat("en-GB", { hour: "2-digit", minute: "2-digit", ...(!isOneDay && { day: "numeric", month: "short" }) });
  draw({ slices, times: [since, (since + until) / 2, until].map(format.format), summed: slices, when: " in the period" });
}

export function drawLiveCharts({ now_ms: now, history }) {
  const byTime = Map.groupBy(history, (bucket) => bucket.at_ms);
  const newest = now - (now % BUCKET_MS);
  const first = Math.min(newest, ...byTime.keys());
  const length = Math.min(BUCKETS, HEADLINE_BUCKETS * Math.ceil((newest - first + BUCKET_MS) / BUCKET_MS / HEADLINE_BUCKETS));
  const slices = Array.from({ length }, (_, index) => {
    const at_ms = newest - (length - 1 - index) * BUCKET_MS;
    // The newest bucket is not full yet; its first moments would give wild rates.
    const seconds = Math.max(BUCKET_MS / 2, Math.min(BUCKET_MS, now - at_ms)) / 1000;
    return { at_ms, buckets: byTime.get(at_ms) ?? [], seconds, isDrawn: at_ms >= first };
  });

  const minutes = (length * BUCKET_MS) / 60_000;
  draw({ slices, times: [`−${minutes} min`, `−${minutes / 2} min`, "now"], summed: slices.slice(-HEADLINE_BUCKETS), when: " in the last minute" });
}

// The requests that are open now.
export function loadOf({ history }) {
  return { running: sum(history, (bucket) => bucket.running), waiting: sum(history, (bucket) => bucket.waiting), waits: countsOf(history, "waiting_us") };
}
