// The chat box, an ordinary client of /v1/chat/completions. What it shows is what it sends as history.

import { acceptFiles, attachments, setAttachments } from "./attachments.js";
import { $, call, duration, html, keyOf, route } from "./common.js";
import { markdownView } from "./markdown.js";
import { details, select } from "./waterfall.js";

// The view follows an answer while it is this near to the end.
const FOLLOW_PX = 24;

// Each has the `text` and `files` of its question, and the `content`, `reasoning`, `ending` and `went` of its answer.
let exchanges = JSON.parse(sessionStorage.getItem("chat")) ?? [];
// Stops the answer that is being generated.
let answering = null;
// The models and adapters that take images.
let withImages = new Set();

const fields = $("ask").elements;

export function showModels(models, adapters) {
  const menu = fields.model;
  const label = ({ name, model, tenant }) => `${name} (adapter of ${model}${tenant ? `, for ${tenant}` : ""})`;
  const options = [...models.map(({ name }) => new Option(name, name)), ...adapters.map((adapter) => new Option(label(adapter), adapter.name))];
  const texts = (all) => [...all].map((option) => option.text).join();
  if (texts(menu.options) !== texts(options)) {
    const chosen = menu.value || exchanges.at(-1)?.model;
    menu.replaceChildren(...options);
    if (options.some((option) => option.value === chosen)) menu.value = chosen;
  }

  withImages = new Set(models.filter((model) => model.takes_images).map((model) => model.name));
  for (const adapter of adapters) if (withImages.has(adapter.model)) withImages.add(adapter.name);
}

function tell(problem) {
  $("chat-problem").append(html("p", {}, problem));
}

function save() {
  try {
    sessionStorage.setItem("chat", JSON.stringify(exchanges));
  } catch {
    sessionStorage.removeItem("chat");
    tell("This chat is too large for the browser to keep. A reload will clear it.");
  }
}

// Makes a change to the messages, and follows it unless the reader has scrolled up.
function following(change) {
  const box = $("messages");
  const isAtEnd = box.scrollHeight - box.scrollTop - box.clientHeight < FOLLOW_PX;
  change();
  if (isAtEnd) box.scrollTop = box.scrollHeight;
}

// Adds an exchange to the page. `update` draws its answer as it is now.
function show(exchange) {
  const fileView = ({ name, url, text }) => (url ? html("img", { src: url, alt: name }) : html("details", {}, html("summary", {}, name), text));
  const question = html("div", { class: "message user" }, exchange.files.map(fileView), exchange.text);
  const [reasoning, content, ending] = ["muted reasoning", "content", "warn ending"].map((kind) => html("div", { class: kind }));
  const answer = html("div", { class: "message assistant" }, reasoning, content, ending);
  const went = html("a", { class: "went", href: "#detail", click: () => select(exchange.id) });
  const element = html("div", {}, question, answer, went);
  const drawContent = markdownView((nodes) => following(() => content.replaceChildren(nodes)));

  function update() {
    following(() => {
      reasoning.textContent = exchange.reasoning;
      ending.textContent = exchange.ending ?? "";
      answer.hidden = !hasAnswer(exchange);
      went.textContent = exchange.went ?? "";
      went.hidden = !exchange.went;
    });
    drawContent(exchange.content);
  }

  $("messages").append(element);
  update();
  $("messages").scrollTop = $("messages").scrollHeight;
  return { element, update };
}

const hasAnswer = ({ content, reasoning }) => Boolean(content || reasoning);

function messagesOf(exchange) {
  const documents = exchange.files.filter((file) => !file.url).map(({ name, text }) => `${name}:\n${text}`);
  const text = [...documents, exchange.text].join("\n\n");
  const images = exchange.files.filter((file) => file.url).map(({ url }) => ({ type: "image_url", image_url: { url } }));
  const question = { role: "user", content: images.length ? [...images, { type: "text", text }] : text };
  const answer = { role: "assistant", content: exchange.content, reasoning_content: exchange.reasoning || undefined };
  return hasAnswer(exchange) ? [question, answer] : [question];
}

async function* events(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let read, rest = ""; !(read = await reader.read()).done; ) {
    const lines = (rest + read.value).split("\n");
    rest = lines.pop();
    yield* lines.filter((line) => line.startsWith("data: {")).map((line) => JSON.parse(line.slice(6)));
  }
}

// Streams the answer into `exchange`, and returns its finish reason.
async function generate(exchange, update, signal) {
  const body = JSON.stringify({ model: exchange.model, messages: [...exchanges, exchange].flatMap(messagesOf), stream: true });
  const options = { method: "POST", headers: { "content-type": "application/json" }, body, signal };
  const response = await call("/v1/chat/completions", keyOf("api"), options);
  exchange.id = response.headers.get("x-request-id");
  select(exchange.id);

  let reason = null;
  for await (const event of events(response)) {
    if (event.error) throw new Error(event.error.message);
    const [choice] = event.choices;
    exchange.reasoning += choice?.delta?.reasoning_content ?? choice?.delta?.reasoning ?? "";
    exchange.content += choice?.delta?.content ?? "";
    reason ??= choice?.finish_reason;
    update();
  }
  if (!reason) throw new Error("the connection closed");
  return reason;
}

function failureOf(error) {
  if (error.name === "AbortError") return "Stopped.";
  if (error.status !== 401) return `Failed: ${error.message}`;

  $("keys").hidden = false;
  return keyOf("api") ? "The API key was refused." : "The chat needs an API key, and none was given.";
}

async function whereItWent(id) {
  const requests = await details(id, { recent: true }).catch(() => []);
  const request = requests.at(-1);
  if (!request) return null;

  // An answer that has moved to another gateway has a record at each.
  const first = requests.find((request) => request.ttft_us != null);
  const start = first ? [`${first.cached_tokens} of ${first.prompt_tokens} prompt tokens cached`, `TTFT ${duration(first.ttft_us)}`] : [];
  return [requests.flatMap((request) => request.attempts.map(route)).join(", then "), ...start].join(" · ");
}

// A question without an answer leaves the history and returns to the input.
function withdraw(exchange, element) {
  element.remove();
  fields.text.value = [exchange.text, fields.text.value].filter(Boolean).join("\n");
  setAttachments([...exchange.files, ...attachments()]);
  tell(exchange.ending ?? "The model gave an empty answer.");
}

function setAnswering(controller) {
  answering = controller;
  $("send").hidden = Boolean(controller);
  $("stop").hidden = !controller;
}

async function ask(exchange) {
  const { element, update } = show(exchange);
  const keepOnReload = () => hasAnswer(exchange) && keep({ ...exchange, ending: "Stopped." });
  addEventListener("pagehide", keepOnReload);
  setAnswering(new AbortController());
  try {
    const reason = await generate(exchange, update, answering.signal);
    if (reason === "length") exchange.ending = "Cut off at the limit on tokens.";
  } catch (error) {
    exchange.ending = failureOf(error);
  }
  setAnswering(null);
  removeEventListener("pagehide", keepOnReload);

  // A new chat has removed the element.
  if (!element.isConnected) return;
  if (!hasAnswer(exchange)) return withdraw(exchange, element);
  keep(exchange);
  update();

  exchange.went = await whereItWent(exchange.id);
  save();
  update();
}

function keep(exchange) {
  exchanges.push(exchange);
  save();
}

$("ask").addEventListener("submit", (event) => {
  event.preventDefault();
  if (answering) return;

  const exchange = { model: fields.model.value, text: fields.text.value, files: attachments(), content: "", reasoning: "" };
  fields.text.value = "";
  setAttachments([]);
  $("chat-problem").replaceChildren();
  ask(exchange);
});

fields.text.addEventListener("keydown", (event) => {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
  event.preventDefault();
  $("ask").requestSubmit();
});

// The second click of a double click on Send lands on Stop.
$("stop").addEventListener("click", (event) => event.detail < 2 && answering?.abort());

$("new-chat").addEventListener("click", () => {
  answering?.abort();
  exchanges = [];
  save();
  setAttachments([]);
  $("messages").replaceChildren();
  $("chat-problem").replaceChildren();
});

acceptFiles({ takesImages: () => withImages.has(fields.model.value), refuse: tell });
exchanges.forEach(show);
