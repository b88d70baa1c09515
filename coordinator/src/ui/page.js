// The live page. It polls /ui/state and draws it. All text enters the document through text nodes, never as markup.

const POLL_MS = 1000;
const TIMEOUT_MS = 5000;
const FIGURES_MS = 60_000;
const FLOWS_MS = 10_000;
const HISTORY_MAX = 60;
const ANSWER_TOKENS_MAX = 256;

const $ = (id) => document.getElementById(id);
const samples = new Map();
const conversation = [];
let previous = null;
let selected = null;

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name === "style") Object.assign(element.style, value);
    else if (typeof value === "function") element.addEventListener(name, value);
    else element.setAttribute(name, value);
  }
  element.append(...children.flat().filter((child) => child != null && child !== false));
  return element;
}
const html = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);
const svg = (tag, attributes, ...children) => fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
const span = (kind, ...children) => html("span", { class: kind }, ...children);

const sum = (items, value) => items.reduce((total, item) => total + (value(item) ?? 0), 0);
const percent = (part, whole) => `${whole ? Math.min(100, (100 * part) / whole) : 0}%`;

function duration(us) {
  if (us == null) return "–";
  return us >= 1e6 ? `${(us / 1e6).toFixed(2)} s` : `${(us / 1e3).toFixed(us < 1e5 ? 1 : 0)} ms`;
}

function size(bytes) {
  const unit = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return `${(bytes / 1024 ** unit).toFixed(unit ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][unit]}`;
}

function quantile(values, share) {
  const sorted = values.filter((value) => value != null).sort((a, b) => a - b);
  return sorted[Math.ceil(share * sorted.length) - 1];
}

async function call(path, key, options = {}) {
  const response = await fetch(path, { ...options, headers: { ...options.headers, ...(key && { authorization: `Bearer ${key}` }) } });
  if (response.ok) return response;
  const body = await response.json().catch(() => null);
  throw Object.assign(new Error(body?.error?.message ?? `HTTP ${response.status}`), { status: response.status });
}

async function get(path) {
  const key = sessionStorage.getItem("admin") || sessionStorage.getItem("api");
  return (await call(path, key, { signal: AbortSignal.timeout(TIMEOUT_MS) })).json();
}

// Figures

function figure(title, value, format, note) {
  const values = [...(samples.get(title) ?? []), value ?? 0].slice(-HISTORY_MAX);
  samples.set(title, values);
  const top = Math.max(...values) || 1;
  const points = values.map((y, x) => `${x / Math.max(1, values.length - 1)},${1 - (0.9 * y) / top}`).join(" ");
  const chart = svg("svg", { viewBox: "0 0 1 1.05", preserveAspectRatio: "none" }, svg("polyline", { points }));
  return html("div", { class: "card" }, html("h2", {}, title), html("strong", {}, value == null ? "–" : format(value)), span("muted", note), chart);
}

function outputRate(state) {
  if (!previous || state.tenant || state.now_ms <= previous.now_ms) return null;
  const tokens = (member) => member?.traffic?.output_tokens;
  const added = (member) => Math.max(0, tokens(member) - tokens(previous.members.find(({ name }) => name === member.name))) || 0;
  return (1000 * sum(state.members, added)) / (state.now_ms - previous.now_ms);
}

function drawFigures(state) {
  const recent = state.requests.filter((request) => request.at_ms + request.total_us / 1e3 > state.now_ms - FIGURES_MS);
  const started = recent.filter((request) => request.ttft_us != null);
  const latency = (title, field) => {
    const values = recent.map((request) => request[field]);
    return figure(title, quantile(values, 0.5), duration, `p95 ${duration(quantile(values, 0.95))}`);
  };
  const prompt = sum(started, (request) => request.prompt_tokens);
  const hits = prompt ? (100 * sum(started, (request) => request.cached_tokens)) / prompt : null;
  const running = recent.filter((request) => request.outcome === "running").length;
  $("figures").replaceChildren(
    figure("Output", outputRate(state), (rate) => `${rate.toFixed(0)} tok/s`, `${running} running`),
    latency("Time to first token", "ttft_us"),
    latency("Inter-token latency", "itl_us"),
    figure("Cache hit rate", hits, (share) => `${share.toFixed(0)} %`, `of ${prompt} tokens`),
    figure("KV moved", sum(recent, (request) => request.kv_bytes), size, `${recent.length} requests`),
  );
}

// Cluster

const meter = (parts, whole) =>
  html("div", { class: "meter" }, parts.map(([kind, part]) => html("div", { class: kind, style: { width: percent(part ?? 0, whole) } })));

function tier([name, store]) {
  const used = store.up ? span("muted", `${size(store.bytes)} of ${size(store.bytes_max)}`) : span("bad", "down");
  return html("div", {}, html("div", { class: "split" }, span("muted", name), used), meter([["tier", store.bytes]], store.bytes_max));
}

function nodeCard(node, severalModels) {
  const { blocks } = node;
  const state = node.state === "up" && !node.usable ? "unreachable" : node.state;
  const down = !["up", "cordoned", "draining"].includes(state);
  return html(
    "div",
    { class: down ? "node down" : "node", "data-node": node.name, "data-state": state },
    html("div", { class: "split" }, html("b", {}, node.name), span(down ? "bad" : state === "up" ? "muted" : "warn", state)),
    severalModels && html("div", { class: "muted" }, node.serves),
    meter(down ? [] : ["in_use", "pinned", "evictable"].map((kind) => [kind, blocks[kind]]), blocks.total),
    html("div", { class: "muted" }, down ? "takes no requests" : `${node.running} decoding, ${node.waiting} waiting, ${blocks.total} blocks`),
    !down && Object.entries(node.tiers ?? {}).map(tier),
  );
}

function drawFlows(state) {
  const flows = new Map();
  for (const request of state.requests) {
    for (const { from, to, bytes, at_us } of request.transfers) {
      const key = JSON.stringify([from, to]);
      if (request.at_ms + at_us / 1e3 > state.now_ms - FLOWS_MS) flows.set(key, (flows.get(key) ?? 0) + bytes);
    }
  }
  const area = $("flows").getBoundingClientRect();
  const cards = new Map([...document.querySelectorAll(".node")].map((card) => [card.dataset.node, card.getBoundingClientRect()]));
  const anchor = (card) => [card.left < area.left ? 0 : area.width, card.top + card.height / 2 - area.top];
  const most = Math.max(...flows.values());
  const [paths, labels] = [[], []];
  for (const [key, bytes] of flows) {
    const ends = JSON.parse(key).map((name) => cards.get(name));
    if (ends.includes(undefined)) continue;
    const [[x1, y1], [x2, y2]] = ends.map(anchor);
    const middle = area.width / 2;
    paths.push(svg("path", { d: `M${x1},${y1} C${middle},${y1} ${middle},${y2} ${x2},${y2}`, "stroke-width": 1.5 + (4 * bytes) / most }));
    // A third of the way along the curve, where crossing lines are apart.
    labels.push(svg("text", { x: 0.3 * x1 + 0.66 * middle + 0.04 * x2, y: 0.74 * y1 + 0.26 * y2 - 7 }, size(bytes)));
  }
  $("flows").replaceChildren(...paths, ...labels);
}

function drawCluster(state) {
  const models = state.models.map((model) => model.name);
  $("cluster").textContent = [state.cluster, models.join(", "), state.tenant && `requests of ${state.tenant} only`].filter(Boolean).join(" · ");
  const member = ({ name, role, reachable }) => span(`member ${reachable ? role : "down"}`, `${name} · ${reachable ? role : "unreachable"}`);
  $("members").replaceChildren(...state.members.map(member));
  const nodes = state.nodes.toSorted((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  for (const kind of ["prefill", "decode"]) {
    $(kind).replaceChildren(...nodes.filter((node) => node.kind === kind).map((node) => nodeCard(node, models.length > 1)));
  }
  drawFlows(state);
  const menu = $("ask").elements.model;
  if ([...menu.options].map((option) => option.value).join() !== models.join()) {
    menu.replaceChildren(...models.map((name) => html("option", { value: name }, name)));
  }
}

// Requests

const route = ({ prefill, decode }) => (prefill == null ? "–" : prefill === decode ? prefill : `${prefill} → ${decode}`);

function outcome({ outcome, retries, outcome_node: node }) {
  const kind = !["ok", "running", "cancelled", "drained"].includes(outcome) ? "bad" : retries ? "warn" : "";
  return span(kind, outcome, retries > 0 && `, ${retries} ${retries > 1 ? "retries" : "retry"}`, node && ` (${node})`);
}

// Rows are kept between polls, so that focus stays and a click never lands on a row that has just been replaced.
function drawRequests(state) {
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
    const texts = [new Date(request.at_ms).toLocaleTimeString("en-GB"), request.tenant, route(request)];
    const numbers = [request.prompt_tokens, request.cached_tokens, request.output_tokens, duration(request.ttft_us), duration(request.total_us)];
    const cells = [...texts.map((text) => html("td", {}, text)), ...numbers.map((text) => html("td", { class: "number" }, text))];
    row.replaceChildren(...cells, html("td", {}, outcome(request)));
  }
  old.forEach((row) => row.remove());
  markSelected();
}

function markSelected() {
  for (const row of $("requests").children) row.classList.toggle("selected", row.dataset.id === selected?.id);
}

function phaseRow(phase, total) {
  const style = { left: percent(phase.start_us, total), width: percent(phase.duration_us, total) };
  const axis = html("div", { class: "axis" }, html("div", { class: "bar", "data-phase": phase.name, style }));
  const name = span("", phase.name, " ", span("muted", phase.node ?? ""));
  return html("div", { class: "phase", title: `begins at ${duration(phase.start_us)}` }, name, axis, span("number", duration(phase.duration_us)));
}

function attemptBlock(attempt, request) {
  const { routing, transfer } = attempt;
  const phases = request.phases.filter((phase) => phase.attempt === attempt.attempt && phase.choice === attempt.choice);
  const cached = attempt.cached.map(({ node, tier, tokens }) => `${tokens} tokens on ${node} (${tier})`).join(", ") || "nothing";
  const terms = Object.entries(routing?.cost ?? {}).filter(([term, us]) => us && !/^(total|ttft|tpot)_/.test(term));
  const costs = terms.map(([term, us]) => `${term.replace(/_us$/, "")} ${duration(us)}`).join(", ");
  const title = `${request.choices > 1 ? `Choice ${attempt.choice}, attempt` : "Attempt"} ${attempt.attempt}`;
  return html(
    "div",
    { class: "attempt" },
    html("p", {}, html("b", {}, title), ` ${route(attempt)}: `, outcome(attempt)),
    phases.map((phase) => phaseRow(phase, request.total_us)),
    html("p", { class: "muted" }, `Cached: ${cached}.`, transfer && ` Moved ${size(transfer.bytes)}, ${duration(transfer.exposed_us)} of it after prefill.`),
    routing && html("p", { class: "muted" }, `Routing: ${routing.reason}. Predicted cost: ${costs || "none"}.`),
  );
}

const waterfall = (request) => [
  html("p", {}, html("b", {}, request.id), " ", outcome(request), ` in ${duration(request.total_us)}`),
  html("p", { class: "muted" }, `${request.gateway}, trace ${request.trace_id}`),
  ...request.phases.filter((phase) => phase.attempt == null).map((phase) => phaseRow(phase, request.total_us)),
  ...request.attempts.map((attempt) => attemptBlock(attempt, request)),
];

const details = async (id) => (await get(`/ui/requests/${encodeURIComponent(id)}`)).requests;

async function drawSelected() {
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

function select(id) {
  selected = { id, final: false };
  markSelected();
  return drawSelected();
}

// Chat

async function* events(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let read, rest = ""; !(read = await reader.read()).done; ) {
    const lines = (rest + read.value).split("\n");
    rest = lines.pop();
    yield* lines.filter((line) => line.startsWith("data: {")).map((line) => JSON.parse(line.slice(6)));
  }
}

function say(element) {
  $("messages").append(element);
  $("messages").scrollTop = $("messages").scrollHeight;
  return element;
}

async function tellWhere(id) {
  const request = (await details(id)).at(-1);
  const cached = `${request.cached_tokens} of ${request.prompt_tokens} prompt tokens cached`;
  const text = `${request.attempts.map(route).join(", then ")} · ${cached} · TTFT ${duration(request.ttft_us)}`;
  say(html("button", { class: "went", type: "button", click: () => select(id) }, text));
}

async function chat(model, content) {
  say(html("p", { class: "message user" }, content));
  const answer = say(html("p", { class: "message assistant" }));
  const messages = [...conversation, { role: "user", content }];
  const body = JSON.stringify({ model, messages, stream: true, max_tokens: ANSWER_TOKENS_MAX });
  const options = { method: "POST", headers: { "content-type": "application/json" }, body };
  const response = await call("/v1/chat/completions", sessionStorage.getItem("api"), options);
  const id = response.headers.get("x-request-id");
  select(id);
  for await (const event of events(response)) {
    if (event.error) throw new Error(event.error.message);
    answer.append(event.choices[0]?.delta.content ?? "");
    $("messages").scrollTop = $("messages").scrollHeight;
  }
  conversation.push(messages.at(-1), { role: "assistant", content: answer.textContent });
  await tellWhere(id);
}

$("ask").addEventListener("submit", async (event) => {
  event.preventDefault();
  const { model, text } = event.target.elements;
  const [button, content] = [event.target.querySelector("button"), text.value];
  [button.disabled, text.value] = [true, ""];
  try {
    await chat(model.value, content);
  } catch (error) {
    // The conversation may have outgrown the model's context.
    const reset = error.status === 400 && conversation.splice(0).length > 0;
    say(html("p", { class: "message bad" }, error.message, reset && " The next message begins a new conversation."));
    if (error.status === 401) $("keys").hidden = false;
  }
  button.disabled = false;
});

$("keys-toggle").addEventListener("click", () => ($("keys").hidden = !$("keys").hidden));
$("keys").addEventListener("submit", (event) => {
  event.preventDefault();
  for (const name of ["admin", "api"]) sessionStorage.setItem(name, event.target.elements[name].value.trim());
  location.reload();
});
for (const name of ["admin", "api"]) $("keys").elements[name].value = sessionStorage.getItem(name) ?? "";

async function poll() {
  try {
    const state = await get("/ui/state");
    $("notice").textContent = state.quorum ? "" : "The coordinators have no quorum.";
    drawFigures(state);
    drawCluster(state);
    drawRequests(state);
    previous = state;
    await drawSelected();
  } catch (error) {
    $("notice").textContent = error.status ? error.message : `The cluster does not answer: ${error.message}`;
    if (error.status === 401) $("keys").hidden = false;
  }
  setTimeout(poll, POLL_MS);
}

poll();
