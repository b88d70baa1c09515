// Draws Markdown, which the gateway parses. Its steps name elements and carry text, so nothing in an answer becomes markup.

import { call, html, keyOf } from "./common.js";

// Deeper elements give their text to their ancestor at this depth.
const DEPTH_MAX = 32;
// The least time between two parses of an answer that is still growing.
const PAUSE_MS = 150;

function open([tag, attribute]) {
  const attributes = Object.fromEntries(attribute ? [attribute] : []);
  const asLink = tag === "a" && { title: attributes.href, target: "_blank", rel: "noopener noreferrer" };
  return html(tag, { ...attributes, ...asLink });
}

function build(steps) {
  const root = document.createDocumentFragment();
  const path = [root];
  for (const step of steps) {
    const parent = path.at(-1);
    if (step === "close") path.pop();
    else if (!step.open) parent.append(step.text);
    else path.push(path.length > DEPTH_MAX ? parent : parent.appendChild(open(step.open)));
  }
  return root;
}

async function parse(text) {
  try {
    const response = await call("/ui/markdown", keyOf("api"), { method: "POST", body: text });
    return build(await response.json());
  } catch {
    // The text is too long, or the gateway is gone. It can still be read.
    return html("p", {}, text);
  }
}

// Returns a function that takes the text so far. `show` gets its nodes, and skips versions that a later one has replaced.
export function markdownView(show) {
  let [wanted, drawn, isDrawing] = ["", "", false];
  return async (text) => {
    wanted = text;
    if (isDrawing) return;

    isDrawing = true;
    while (drawn !== wanted) {
      drawn = wanted;
      show(await parse(drawn));
      await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
    }
    isDrawing = false;
  };
}
