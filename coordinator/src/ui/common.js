// What the page's modules share. All text enters the document through text nodes, never as markup.

const TIMEOUT_MS = 5000;

export const $ = (id) => document.getElementById(id);

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name === "style") Object.assign(element.style, value);
    else if (typeof value === "function") element.addEventListener(name, value);
    else element.setAttribute(name, value);
  }
  element.append(...children.flat().filter((child) => child != null && child !== false));
  return element;
}
export const html = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);
export const svg = (tag, attributes, ...children) => fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
export const span = (kind, ...children) => html("span", { class: kind }, ...children);

export const sum = (items, value) => items.reduce((total, item) => total + (value(item) ?? 0), 0);
export const percent = (part, whole) => `${whole ? Math.min(100, (100 * part) / whole) : 0}%`;

export function duration(us) {
  if (us == null) return "–";
  return us >= 1e6 ? `${(us / 1e6).toFixed(us < 1e7 ? 2 : 1)} s` : `${(us / 1e3).toFixed(us < 1e5 ? 1 : 0)} ms`;
}

export function size(bytes) {
  const unit = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return `${(bytes / 1024 ** unit).toFixed(unit ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][unit]}`;
}

export async function call(path, key, options = {}) {
  const response = await fetch(path, { ...options, headers: { ...options.headers, ...(key && { authorization: `Bearer ${key}` }) } });
  if (response.ok) return response;
  const body = await response.json().catch(() => null);
  throw Object.assign(new Error(body?.error?.message ?? `HTTP ${response.status}`), { status: response.status, code: body?.error?.code });
}

// `kind` is "admin" or "api".
export const keyOf = (kind) => sessionStorage.getItem(kind) ?? "";

export async function get(path) {
  const key = keyOf("admin") || keyOf("api");
  return (await call(path, key, { signal: AbortSignal.timeout(TIMEOUT_MS) })).json();
}

// A node's name without what it shares with the others of its pool: `millrace-qwen3-decode-7d9f8b6c5-x2k4p` becomes `decode-x2k4p`.
// The full name stays where the short one would be ambiguous.
let shortNames = new Map();
const POD = /^.*?(prefill|decode)\b.*-([a-z0-9]+)$/;

const short = (name) => (name.length > 16 ? name.replace(POD, "$1-$2") : name);

export function learnNames(names) {
  const uses = Map.groupBy(names, short);
  shortNames = new Map(names.map((name) => [name, uses.get(short(name)).length > 1 ? name : short(name)]));
}

export const shortName = (name) => shortNames.get(name) ?? short(name);

export const route = ({ prefill, decode }) => (prefill == null ? "–" : [...new Set([prefill, decode])].map(shortName).join(" → "));
export const modelOf = ({ model, adapter }) => (adapter ? `${adapter} (adapter of ${model})` : (model ?? "–"));
export const hasFailed = ({ outcome }) => !["ok", "running", "cancelled", "drained"].includes(outcome);
