// The newest jobs of the Batch APIs, with their progress.

import { $, html, percent, span } from "./common.js";

function ofBatch({ id, tenant, endpoint, status, created_at: createdAt, total, completed, failed }) {
  const counts = `${completed + failed} of ${total} done${failed ? `, ${failed} failed` : ""}`;
  const part = (kind, count) => html("div", { class: kind, style: { width: percent(count, total) } });
  return html(
    "div",
    { "data-batch": id },
    html("div", { class: "split" }, html("b", {}, id), span(status === "failed" ? "bad" : "muted", status)),
    html("div", { class: "meter" }, part("in_use", completed), part("full", failed)),
    html("div", { class: "muted" }, `${counts} · ${tenant} · ${endpoint} · ${new Date(1000 * createdAt).toLocaleString("en-GB")}`),
  );
}

export function drawBatches({ batches }) {
  $("batches").hidden = batches.length === 0;
  $("batch-list").replaceChildren(...batches.map(ofBatch));
}
