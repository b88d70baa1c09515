// The table of requests, and its filter.

import { $, duration, hasFailed, html, modelOf, route } from "./common.js";
import { markSelected, outcome, select } from "./waterfall.js";

function open(id) {
  select(id);
  $("detail").scrollIntoView({ block: "nearest" });
}

function newRow(key, id) {
  const keydown = (event) => event.key === "Enter" && open(id);
  return html("tr", { "data-key": key, "data-id": id, tabindex: 0, click: () => open(id), keydown });
}

function fillRow(row, request) {
  const { id, trace_id: traceId, client_request_id: clientId, tenant, model, adapter, prefill, decode } = request;
  const status = outcome(request);
  const words = [id, traceId, clientId, tenant, model, adapter, prefill, decode, ...(request.earlier_nodes ?? []), status.textContent];
  const isTroubled = hasFailed(request) || request.retries > 0 || request.met_slo === false;
  Object.assign(row.dataset, { outcome: request.outcome, at: request.at_ms, words: words.join(" "), troubled: isTroubled });

  const number = (label, text) => html("td", { class: "number", "data-label": label }, text);
  const arrival = new Date(request.at_ms);
  row.replaceChildren(
    html("td", { title: arrival.toLocaleString("en-GB") }, arrival.toLocaleTimeString("en-GB")),
    html("td", { class: "outcome" }, status),
    html("td", { class: "tenant" }, tenant),
    number("Prompt", request.prompt_tokens),
    number("Cached", request.cached_tokens),
    number("Output", request.output_tokens),
    number("TTFT", duration(request.ttft_us)),
    number("Total", duration(request.total_us)),
    html("td", { class: "route" }, html("div", { class: "model muted" }, modelOf(request)), route(request)),
  );
}

// Rows are kept between polls, so that focus stays and a click never lands on a row that has just been replaced.
export function drawRequests(requests) {
  const body = $("requests");
  const old = new Map([...body.children].map((row) => [row.dataset.key, row]));
  for (const request of requests) {
    const key = `${request.gateway} ${request.id} ${request.trace_id}`;
    const row = old.get(key) ?? newRow(key, request.id);
    if (!old.delete(key)) body.insertBefore(row, [...body.children].find((other) => other.dataset.at <= request.at_ms) ?? null);
    if (!row.dataset.outcome || row.dataset.outcome === "running") fillRow(row, request);
  }
  old.forEach((row) => row.remove());

  markSelected();
  filterRows();
}

function filterRows() {
  const words = $("filter").value.toLowerCase().split(" ");
  for (const row of $("requests").children) {
    const matches = words.every((word) => row.dataset.words.toLowerCase().includes(word));
    row.hidden = !matches || ($("troubled").checked && row.dataset.troubled === "false");
  }
}

for (const id of ["filter", "troubled"]) $(id).addEventListener("input", filterRows);

$("find").addEventListener("submit", (event) => {
  event.preventDefault();
  open(event.target.elements.request.value.trim());
});
