// The Markdown that models write, as DOM nodes. HTML stays text, images are not loaded, and only http and https URLs become links.
// The text may end anywhere, because it is drawn while it streams.

import { html } from "./common.js";

const DEPTH_MAX = 8;
const FENCE = /^\s*(`{3,}|~{3,})/;
const HEADING = /^#{1,6}\s+(.*)/;
const RULE = /^\s*([-*_])(\s*\1){2,}\s*$/;
const QUOTE = /^\s*> ?/;
const ITEM = /^(\s*)(?:[-*+]|(\d{1,9})[.)])\s+/;
const TABLE_RULE = /^[\s|:-]+$/;
const INLINE = /`([^`\n]+)`|\*\*(?=\S)([^\n]{1,500}?)\*\*|(?<![\w*])\*(?=\S)([^*\n]{1,500}?)(?<=\S)\*|!?\[([^\]\n]{1,500})\]\((https?:\/\/[^\s)]{1,2000})\)/g;

function inline(text) {
  const nodes = [];
  let end = 0;
  for (const match of text.matchAll(INLINE)) {
    const [whole, code, strong, emphasis, label, href] = match;
    nodes.push(text.slice(end, match.index));
    if (code) nodes.push(html("code", {}, code));
    else if (href) nodes.push(html("a", { href, title: href, target: "_blank", rel: "noopener noreferrer" }, label));
    else nodes.push(html(strong ? "strong" : "em", {}, inline(strong ?? emphasis)));
    end = match.index + whole.length;
  }
  return [...nodes, text.slice(end)];
}

function takeWhile(lines, wanted) {
  const end = lines.findIndex((line, index) => !wanted(line, index));
  return lines.splice(0, end < 0 ? lines.length : end);
}

const indentOf = (line) => line.search(/\S|$/);
const beginsBlock = (line) => [FENCE, HEADING, RULE, QUOTE, ITEM].some((start) => start.test(line));
const beginsTable = (lines) => lines[0].includes("|") && TABLE_RULE.test(lines[1] ?? "") && lines[1].includes("|") && lines[1].includes("-");

function code(lines) {
  const [, fence] = lines.shift().match(FENCE);
  const text = takeWhile(lines, (line) => !line.trim().startsWith(fence)).join("\n");
  lines.shift();
  return html("pre", {}, html("code", {}, text));
}

function list(lines, depth) {
  const [, { length: indent }, start] = lines[0].match(ITEM);
  const isItem = (match) => match?.[1].length === indent && !match[2] === !start;
  const items = [];
  while (isItem(lines[0]?.match(ITEM))) {
    const { length: width } = lines[0].match(ITEM)[0];
    const first = lines.shift().slice(width);
    const rest = takeWhile(lines, (line) => !line.trim() || indentOf(line) > indent).map((line) => line.slice(Math.min(width, indentOf(line))));
    items.push(html("li", {}, blocks([first, ...rest], depth + 1)));
  }
  return start ? html("ol", { start }, items) : html("ul", {}, items);
}

function table(lines) {
  const [head, , ...body] = takeWhile(lines, (line) => line.includes("|"));
  const row = (line, tag) => html("tr", {}, line.trim().replace(/^\||\|$/g, "").split("|").map((cell) => html(tag, {}, inline(cell.trim()))));
  return html("table", {}, row(head, "th"), body.map((line) => row(line, "td")));
}

// Takes the first block off `lines`.
function block(lines, depth) {
  const [line] = lines;
  if (FENCE.test(line)) return code(lines);
  if (HEADING.test(line)) return html("h4", {}, inline(lines.shift().match(HEADING)[1]));
  if (RULE.test(line)) return lines.shift() && html("hr");
  if (QUOTE.test(line) && depth < DEPTH_MAX) {
    return html("blockquote", {}, blocks(takeWhile(lines, (line) => QUOTE.test(line)).map((line) => line.replace(QUOTE, "")), depth + 1));
  }
  if (ITEM.test(line) && depth < DEPTH_MAX) return list(lines, depth);
  if (beginsTable(lines)) return table(lines);
  const continues = (line, index) => index === 0 || (line.trim() && !beginsBlock(line) && !beginsTable(lines.slice(index, index + 2)));
  return html("p", {}, inline(takeWhile(lines, continues).join("\n")));
}

function blocks(lines, depth) {
  const nodes = [];
  while (lines.length) {
    if (lines[0].trim()) nodes.push(block(lines, depth));
    else lines.shift();
  }
  return nodes;
}

export const markdown = (text) => blocks(text.split(/\r?\n/), 0);
