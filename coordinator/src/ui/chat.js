// The chat box, an ordinary client of /v1/chat/completions.

import { $, call, duration, html } from "./common.js";
import { markdown } from "./markdown.js";
import { details, route, select } from "./requests.js";

const ANSWER_TOKENS_MAX = 1024;

const conversation = [];
// Stops the answer that is being generated.
let answering = null;
// Data URLs of the images that go with the next message.
let attached = [];
// The models and adapters that take images.
let withImages = new Set();

function showAttached(urls) {
  attached = urls;
  const remove = (index) => () => showAttached(attached.filter((_, at) => at !== index));
  const preview = (src, index) => html("button", { type: "button", title: "Remove", click: remove(index) }, html("img", { src, alt: `Remove image ${index + 1}` }));
  $("attached").replaceChildren(...urls.map(preview));
  $("ask").elements.text.required = urls.length === 0;
}

function showImageButton() {
  $("attach").hidden = !withImages.has($("ask").elements.model.value);
}

function attach(files) {
  for (const file of files) {
    const reader = new FileReader();
    reader.onload = () => showAttached([...attached, reader.result]);
    reader.onerror = () => say(html("div", { class: "message bad" }, `${file.name} cannot be read`));
    reader.readAsDataURL(file);
  }
}

export function showModels(models, adapters) {
  const menu = $("ask").elements.model;
  const label = ({ name, model, tenant }) => `${name} (adapter of ${model}${tenant ? `, for ${tenant}` : ""})`;
  const options = [...models.map(({ name }) => new Option(name, name)), ...adapters.map((adapter) => new Option(label(adapter), adapter.name))];
  const texts = (all) => [...all].map((option) => option.text).join();
  if (texts(menu.options) !== texts(options)) {
    const chosen = menu.value;
    menu.replaceChildren(...options);
    if (options.some((option) => option.value === chosen)) menu.value = chosen;
  }

  withImages = new Set(models.filter((model) => model.takes_images).map((model) => model.name));
  for (const adapter of adapters) if (withImages.has(adapter.model)) withImages.add(adapter.name);
  showImageButton();
}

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

async function stream(response, element, answer) {
  const [reasoning, content] = [html("div", { class: "muted reasoning" }), html("div")];
  element.append(reasoning, content);
  for await (const event of events(response)) {
    if (event.error) throw new Error(event.error.message);
    const delta = event.choices[0]?.delta ?? {};
    reasoning.append(delta.reasoning_content ?? delta.reasoning ?? "");
    answer.content += delta.content ?? "";
    content.replaceChildren(...markdown(answer.content));
    $("messages").scrollTop = $("messages").scrollHeight;
  }
}

async function chat(model, text, images, signal) {
  say(html("div", { class: "message user" }, ...images.map((src) => html("img", { src, alt: "Attached image" })), text));
  const content = images.length ? [...images.map((url) => ({ type: "image_url", image_url: { url } })), { type: "text", text }] : text;
  const [question, answer] = [{ role: "user", content }, { role: "assistant", content: "" }];
  const body = JSON.stringify({ model, messages: [...conversation, question], stream: true, max_tokens: ANSWER_TOKENS_MAX });
  const options = { method: "POST", headers: { "content-type": "application/json" }, body, signal };
  const response = await call("/v1/chat/completions", sessionStorage.getItem("api"), options);
  const id = response.headers.get("x-request-id");
  select(id);
  // A stopped answer stays in the conversation.
  conversation.push(question, answer);
  await stream(response, say(html("div", { class: "message assistant" })), answer);
  await tellWhere(id);
}

$("ask").addEventListener("submit", async (event) => {
  event.preventDefault();
  if (answering) return;
  const { model, text } = event.target.elements;
  const [content, images] = [text.value, attached];
  showAttached([]);
  [answering, text.value, $("send").hidden, $("stop").hidden] = [new AbortController(), "", true, false];
  try {
    await chat(model.value, content, images, answering.signal);
  } catch (error) {
    if (error.name !== "AbortError") say(html("div", { class: "message bad" }, error.message));
    if (error.status === 401) $("keys").hidden = false;
  }
  [answering, $("send").hidden, $("stop").hidden] = [null, false, true];
});

$("ask").elements.model.addEventListener("change", showImageButton);
$("attach").addEventListener("click", () => $("files").click());
$("files").addEventListener("change", (event) => {
  attach(event.target.files);
  event.target.value = "";
});
$("chat").addEventListener("paste", (event) => attach(event.clipboardData.files));
$("chat").addEventListener("dragover", (event) => event.dataTransfer.types.includes("Files") && event.preventDefault());
$("chat").addEventListener("drop", (event) => {
  if (event.dataTransfer.files.length) event.preventDefault();
  attach(event.dataTransfer.files);
});

$("stop").addEventListener("click", () => answering?.abort());
$("new-chat").addEventListener("click", () => {
  answering?.abort();
  conversation.length = 0;
  showAttached([]);
  $("messages").replaceChildren();
});
