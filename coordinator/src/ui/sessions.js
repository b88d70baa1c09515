// Agent sessions: each model's working set against its limit and the caches' capacity.

import { $, html, percent, span } from "./common.js";

// As in the alert MillraceWorkingSetFull.
const NEARLY_FULL = 0.9;

const tokens = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 }).format;
const counted = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;
const used = (model) => `${Math.floor((100 * model.working_set_tokens) / model.limit_tokens)} % of the limit`;

// A tenant gets no sessions, a model has no limit until its nodes have reported, and a pooling model serves no agents.
function modelsOf(state) {
  const isPooling = (name) => state.models.some((model) => model.name === name && model.is_pooling);
  return (state.sessions ?? []).filter((model) => model.limit_tokens && !isPooling(model.model));
}

function ofModel(model) {
  const { working_set_tokens: workingSet, limit_tokens: limit, capacity_tokens: capacity } = model;
  const counts = [counted(model.active, "session"), model.waiting && `${model.waiting} waiting`, model.refused && `${model.refused} refused`];
  return html(
    "div",
    { "data-model": model.model },
    html("div", { class: "split" }, html("b", {}, model.model), span(model.waiting ? "warn" : "muted", counts.filter(Boolean).join(", "))),
    html(
      "div",
      { class: "meter" },
      html("div", { class: workingSet >= NEARLY_FULL * limit ? "full" : "in_use", style: { width: percent(workingSet, capacity) } }),
      html("div", { class: "limit", title: "Limit", style: { left: percent(limit, capacity) } }),
    ),
    html("div", { class: "muted" }, `Working set ${tokens(workingSet)} tokens, ${used(model)} of ${tokens(limit)}. The caches hold ${tokens(capacity)}.`),
  );
}

export function sessionProblems(state) {
  const problem = (model) => `${counted(model.waiting, "new session")} waiting for ${model.model}, whose working set is at ${used(model)}.`;
  return modelsOf(state).filter((model) => model.waiting).map(problem);
}

export function drawSessions(state) {
  const models = modelsOf(state);
  $("sessions").hidden = !models.length;
  $("working-sets").replaceChildren(...models.map(ofModel));
}
