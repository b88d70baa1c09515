// The live page. It polls /ui/state and /ui/history, and draws them.

import { drawBatches } from "./batches.js";
import { drawCache } from "./cache.js";
import { drawLiveCharts, loadOf } from "./charts.js";
import { showModels } from "./chat.js";
import { drawCluster, isDown, stateOf } from "./cluster.js";
import { $, duration, get, hasFailed, html, keyOf, learnNames, shortName, span, sum } from "./common.js";
import { isLive } from "./period.js";
import { drawRequests } from "./requests.js";
import { drawSessions, sessionProblems } from "./sessions.js";
import { drawUsage } from "./usage.js";
import { drawLatest, drawSelected } from "./waterfall.js";

const POLL_MS = 1000;
const HISTORY_POLL_MS = 3000;
const BATCHES_POLL_MS = 5000;
const USAGE_POLL_MS = 15_000;
const ERRORS_MS = 60_000;
const NAMES_MAX = 4;
// As in the alert MillraceSlowFirstToken.
const SLOW_US = 10e6;

let slowRequests = 0;
// The last answer of /ui/state.
let known = null;

const listed = (names) => names.slice(0, NAMES_MAX).join(", ") + (names.length > NAMES_MAX ? ` and ${names.length - NAMES_MAX} more` : "");
const counted = (items, noun) => `${items.length} ${noun}${items.length > 1 ? "s" : ""}`;

function problemsOf(state) {
  const members = state.members.filter((member) => !member.reachable).map((member) => member.name);
  const nodes = state.nodes.filter(isDown).map((node) => `${shortName(node.name)} (${stateOf(node)})`);
  const storesOf = (node) => Object.entries(node.tiers ?? {}).filter(([, store]) => !store.up).map(([tier]) => `${tier} of ${shortName(node.name)}`);
  const stores = state.nodes.filter((node) => stateOf(node) === "up").flatMap(storesOf);
  const serves = (model) => (node) => node.kind === "decode" && node.serves === model && stateOf(node) === "up";
  const models = state.models.map((model) => model.name).filter((model) => !state.nodes.some(serves(model)));
  const justEnded = state.requests.filter((request) => request.at_ms + request.total_us / 1e3 > state.now_ms - ERRORS_MS);
  const failed = justEnded.filter(hasFailed);
  const late = justEnded.filter((request) => request.outcome === "ok" && request.met_slo === false);
  const causes = [...Map.groupBy(failed, (request) => request.outcome)].map(([cause, requests]) => `${cause} (${requests.length})`);
  return [
    keyOf("admin") && state.tenant && `The key given as admin key is none, so only the requests of ${state.tenant} are shown.`,
    !state.quorum && "The coordinators have no quorum.",
    models.length && `No decode node is ready for ${listed(models)}.`,
    members.length && `${counted(members, "coordinator")} unreachable: ${listed(members)}.`,
    nodes.length && `${counted(nodes, "node")} down: ${listed(nodes)}.`,
    stores.length && `${counted(stores, "storage tier")} down: ${listed(stores)}.`,
    ...sessionProblems(state),
    slowRequests && `${slowRequests} ${slowRequests > 1 ? "requests have" : "request has"} waited over ${SLOW_US / 1e6} s for a first token.`,
    failed.length && `${counted(failed, "request")} failed in the last minute: ${listed(causes)}.`,
    late.length && `${counted(late, "request")} missed the SLO in the last minute.`,
  ].filter(Boolean);
}

// Screen readers announce every change of this element.
function showProblems(problems) {
  if ($("notice").textContent !== problems.join("")) $("notice").replaceChildren(...problems.map((problem) => html("p", {}, problem)));
}

function keyProblem({ code, message }) {
  if (keyOf("admin")) return "The admin key was refused: it is not in the coordinators' --admin-key-file.";
  if (!keyOf("api")) return code === "admin_key_required" ? `No key was given. ${message}.` : "No key was given. This page needs an API key or an admin key.";
  return code === "admin_key_required" ? "An API key opens this page only on loopback. Give an admin key." : "The API key was refused.";
}

function showFailure(error) {
  const isRefused = error.status === 401;
  const cause = isRefused ? keyProblem(error) : `The cluster does not answer: ${error.message}.`;
  const age = known && `The data below is from ${new Date(known.now_ms).toLocaleString("en-GB")}.`;
  showProblems([cause, age].filter(Boolean));
  if (isRefused) $("keys").hidden = false;
  if (!known) return;

  document.body.classList.add("stale");
  const members = known.members.map((member) => ({ ...member, role: "unknown", reachable: true }));
  const nodes = known.nodes.filter((node) => node.state !== "left").map((node) => ({ ...node, state: "unknown" }));
  drawCluster({ ...known, members, nodes, requests: [] });
}

async function poll() {
  try {
    const state = await get("/ui/state");
    known = state;
    document.body.classList.remove("stale");

    const models = state.models.map((model) => model.name);
    learnNames(state.nodes.map((node) => node.name));
    $("cluster").textContent = [state.cluster, models.join(", "), state.tenant && `requests of ${state.tenant} only`].filter(Boolean).join(" · ");
    showProblems(problemsOf(state));
    showModels(state.models.filter((model) => !model.is_pooling), state.adapters ?? []);
    drawSessions(state);
    drawCluster(state);
    if (isLive()) drawRequests(state.requests);
    await Promise.all([drawSelected(), drawLatest(state)]);
  } catch (error) {
    showFailure(error);
  }
  setTimeout(poll, POLL_MS);
}

function drawLoad({ running, waiting, waits }) {
  slowRequests = sum(waits, ([us, count]) => (us > SLOW_US ? count : 0));
  const longest = waiting ? `, up to ${duration(Math.max(...waits.map(([us]) => us)))}` : "";
  $("load").replaceChildren(`${running} running · `, span(slowRequests ? "bad" : "", `${waiting} waiting${longest}`));
}

async function pollHistory() {
  // `poll` reports a cluster that does not answer.
  const history = await get("/ui/history").catch(() => null);
  setTimeout(pollHistory, HISTORY_POLL_MS);
  if (!history) return $("load").replaceChildren();
  if (isLive()) drawLiveCharts(history);
  drawLoad(loadOf(history));
  await pollCache();
}

function pollCache() {
  const seconds = $("period").value;
  return get(seconds ? `/ui/cache?period_s=${seconds}` : "/ui/cache").then(drawCache, () => null);
}

async function pollBatches() {
  await get("/ui/batches").then(drawBatches, () => null);
  setTimeout(pollBatches, BATCHES_POLL_MS);
}

async function pollUsage() {
  await get("/ui/usage").then(drawUsage, () => null);
  setTimeout(pollUsage, USAGE_POLL_MS);
}

$("period").addEventListener("change", pollCache);
$("keys-toggle").addEventListener("click", () => ($("keys").hidden = !$("keys").hidden));
$("keys").addEventListener("submit", (event) => {
  event.preventDefault();
  for (const name of ["admin", "api"]) sessionStorage.setItem(name, event.target.elements[name].value.trim());
  location.reload();
});
for (const name of ["admin", "api"]) $("keys").elements[name].value = keyOf(name);

poll();
pollHistory();
pollBatches();
pollUsage();
