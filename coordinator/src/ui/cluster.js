// The coordinators, the nodes and the KV transfers between them.

import { $, html, percent, shortName, size, span, svg } from "./common.js";

const FLOWS_MS = 10_000;
// A larger pool is drawn as a grid of small cards.
const LARGE_CARDS_MAX = 5;

export const stateOf = (node) => (node.state === "up" && !node.usable ? "unreachable" : node.state);
export const isDown = (node) => ["dead", "unreachable"].includes(stateOf(node));

const meter = (parts, whole) =>
  html("div", { class: "meter" }, parts.map(([kind, part]) => html("div", { class: kind, style: { width: percent(part ?? 0, whole) } })));

function tier([name, store]) {
  const used = store.up ? span("muted", `${size(store.bytes)} of ${size(store.bytes_max)}`) : span("bad", "down");
  return html("div", { class: "store" }, html("div", { class: "split" }, span("muted", name), used), meter([["tier", store.bytes]], store.bytes_max));
}

function groupOf({ data_parallel: data }) {
  return data ? html("div", { class: "muted group" }, `DP rank ${data.rank} of ${data.size}, ${size(data.weight_bytes)} of weights`) : null;
}

function ranksOf({ ranks }) {
  if (!ranks || ranks.tensor_parallel_size * ranks.pipeline_parallel_size === 1) return null;
  const { tensor_parallel_size: tensor, pipeline_parallel_size: pipeline, expert_parallel: experts, hosts } = ranks;
  const sizes = [tensor > 1 && `TP ${tensor}`, pipeline > 1 && `PP ${pipeline}`, experts && "EP", hosts > 1 && `${hosts} hosts`];
  return html("div", { class: "muted ranks" }, `${tensor * pipeline} ranks: ${sizes.filter(Boolean).join(", ")}`);
}

const roleOf = (node) => node.role ?? node.kind;

function roleNote(node) {
  if (roleOf(node) === node.kind) return null;
  return html("div", { class: "warn role" }, `${node.kind} node, in this role for ${Math.round(node.role_changed_ms / 1e3)} s`);
}

function loadOf(node) {
  if (roleOf(node) === "decode") return `${node.running} running, ${node.waiting} waiting`;
  return `${node.queued_tokens} tokens queued${node.running ? `, ${node.running} running` : ""}`;
}

function nodeCard(node, severalModels) {
  const { blocks } = node;
  const [state, down] = [stateOf(node), isDown(node)];
  const load = loadOf(node);
  const title = `${node.name}\n${node.kind} node${node.role_pinned ? ", pinned" : ""}\n${node.serves}\n${load}\n${blocks.total} KV blocks${node.zone ? `\nzone ${node.zone}` : ""}`;
  return html(
    "div",
    { class: down ? "node down" : "node", "data-node": node.name, "data-state": state, title },
    html("div", { class: "split" }, html("b", {}, shortName(node.name)), span(`state ${down ? "bad" : state === "up" ? "muted" : "warn"}`, state)),
    severalModels && html("div", { class: "muted" }, node.serves),
    groupOf(node),
    node.zone && html("div", { class: "muted zone" }, `zone ${node.zone}`),
    ranksOf(node),
    !down && roleNote(node),
    meter(down ? [] : ["in_use", "pinned", "evictable"].map((kind) => [kind, blocks[kind]]), blocks.total),
    html("div", { class: "muted" }, down ? "not serving" : load),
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

function drawPool(kind, nodes, severalModels) {
  const byName = (a, b) => a.name.localeCompare(b.name, "en", { numeric: true });
  const pool = nodes.filter((node) => roleOf(node) === kind).toSorted((a, b) => isDown(b) - isDown(a) || byName(a, b));
  const ready = pool.filter((node) => stateOf(node) === "up").length;
  const isUnknown = pool.some((node) => node.state === "unknown");
  $(`${kind}-title`).textContent = isUnknown ? kind : `${kind}: ${ready} of ${pool.length} ready`;
  $(kind).replaceChildren(...pool.map((node) => nodeCard(node, severalModels)));
  return pool.length;
}

function zoneLink({ from, to, bytes_per_s: rate, rtt_us: rtt, state }) {
  const facts = [rate ? `${size(rate)}/s` : "not measured", rtt !== null && `${(rtt / 1e3).toFixed(1)} ms round trip`];
  const name = html("b", {}, `${from ?? "nodes without a zone"} → ${to ?? "nodes without a zone"}`);
  return html("div", { "data-state": state }, name, span("muted", facts.filter(Boolean).join(", ")), state !== "open" && span("warn", state));
}

export function drawCluster(state) {
  $("zones").replaceChildren(...(state.zone_links ?? []).filter((link) => link.rtt_us !== null || link.state !== "open").map(zoneLink));
  const member = ({ name, role, reachable }) => span(`member ${reachable ? role : "down"}`, `${name} · ${reachable ? role : "unreachable"}`);
  $("members").replaceChildren(...state.members.map(member));
  const nodes = state.nodes.filter((node) => node.state !== "left");
  const sizes = ["prefill", "decode"].map((kind) => drawPool(kind, nodes, state.models.length > 1));
  const large = Math.max(...sizes) > LARGE_CARDS_MAX;
  $("topology").classList.toggle("large", large);
  // Decode nodes compute their own prompts in a cluster without prefill nodes.
  $("topology").classList.toggle("aggregated", sizes[0] === 0);
  if (!large) drawFlows(state);
}
