// Polls state.json, which page.py computes, and draws it. Names from the cluster are untrusted, so they only
// ever become text nodes.

const POLL_MS = 2000;
const TIMEOUT_MS = 5000;
const BOX = { width: 116, height: 34, gap: 10, rowPitch: 92, characters: 16 };
const HISTORY_STEPS = 30;
const NUMBER = /(\d{1,3}(?:,\d{3}){1,6}(?!\d))/;

function fill(element, attributes, ...children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

const svg = (tag, ...content) => fill(document.createElementNS("http://www.w3.org/2000/svg", tag), ...content);

// Returns a list of the nodes and texts for a child in the format of elements.py.
function draw(child) {
  if (!child) return [];
  if (Array.isArray(child)) return child.flatMap(draw);
  if (child.plot) return [plot(child.plot)];
  if (child.graph) return child.graph.edges.length ? [graph(child.graph)] : [];
  if (child.tag) return [fill(document.createElement(child.tag), child.attributes, ...draw(child.children))];
  return text(child);
}

// Long names may break anywhere, but a number must stay on one line.
function text(content) {
  const number = (digits) => fill(document.createElement("span"), { class: "number" }, digits);
  const parts = content.split(NUMBER);
  return parts.map((part, index) => (index % 2 ? number(part) : document.createTextNode(part)));
}

// Updates only the nodes that differ, which preserves scroll positions and selected text.
function patch(parent, children) {
  children.forEach((child, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(child);
    else if (old.cloneNode().isEqualNode(child.cloneNode())) patch(old, [...child.childNodes]);
    else old.replaceWith(child);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

// Plots levels from 0 to 1, with the newest at the right edge. A null leaves a gap.
function plot(levels) {
  let [line, area] = ["", ""];
  levels.forEach((level, index) => {
    if (level === null) return;
    const [x, y] = [HISTORY_STEPS - levels.length + index, (100 - 100 * level).toFixed(1)];
    line += `${(levels[index - 1] ?? null) === null ? "M" : "L"}${x} ${y}h1`;
    area += `M${x} 100V${y}h1V100z`;
  });
  return svg(
    "svg",
    { class: "plot", viewBox: `0 0 ${HISTORY_STEPS} 100`, preserveAspectRatio: "none", "aria-hidden": true },
    svg("path", { class: "area", d: area }),
    svg("path", { class: "line", d: line }),
  );
}

function graph({ rows, edges }) {
  const width = Math.max(...rows.map((row) => row.length)) * (BOX.width + BOX.gap);
  const height = (rows.length - 1) * BOX.rowPitch + 2 * BOX.height;
  const centres = new Map();
  rows.forEach((row, level) =>
    row.forEach((box, index) =>
      centres.set(box.id, { x: ((index + 0.5) * width) / row.length, y: BOX.height + level * BOX.rowPitch }),
    ),
  );
  const lines = edges.map((edge) => graphEdge(edge, centres.get(edge.a), centres.get(edge.b)));
  const boxes = rows.flat().map((box) => graphBox(box, centres.get(box.id)));
  const image = svg(
    "svg",
    { width, viewBox: `0 0 ${width} ${height}`, "aria-label": "Topology" },
    ...lines,
    ...boxes,
  );
  // Let the graph shrink to 75 %, where it is still legible. A narrower panel scrolls.
  image.style.minWidth = `${0.75 * width}px`;
  return fill(document.createElement("div"), { class: "graph" }, image);
}

function graphEdge(edge, ...ends) {
  const [a, b] = ends.sort((one, other) => one.y - other.y);
  const half = BOX.height / 2;
  // A link within a row arches over the boxes in between.
  const start = a.y === b.y ? `${a.y - half} Q ${(a.x + b.x) / 2} ${a.y - 2.8 * half}` : `${a.y + half} L`;
  return svg(
    "path",
    { class: edge.state, d: `M ${a.x} ${start} ${b.x} ${b.y - half}` },
    svg("title", {}, edge.text),
  );
}

function graphBox(box, { x, y }) {
  const { width, height, characters } = BOX;
  const label = box.name.length > characters ? `${box.name.slice(0, characters - 2)}…` : box.name;
  return svg(
    "g",
    { class: box.switch ? "switch" : "adapter", transform: `translate(${x} ${y})` },
    svg("title", {}, box.name),
    svg("rect", { x: -width / 2, y: -height / 2, width, height, rx: 5 }),
    svg("text", { y: box.note ? -6 : 0 }, label),
    svg("text", { y: 8, class: "note" }, box.note),
  );
}

const show = (id, content) => patch(document.getElementById(id), draw(content));

let answeredAt = Date.now();

// Each run of the dashboard command has a new token in its URL, and refuses the earlier tokens.
function outageText(response) {
  const seconds = Math.round((Date.now() - answeredAt) / 1000);
  return response?.status === 403
    ? `the dashboard command was restarted: open the new URL that it printed; this page is ${seconds} s old`
    : `no response from the dashboard command for ${seconds} s; if you restart it, open its new URL`;
}

async function poll() {
  const response = await fetch("state.json", { signal: AbortSignal.timeout(TIMEOUT_MS) }).catch(() => null);
  const page = await response?.json().catch(() => null);
  setTimeout(poll, POLL_MS);
  document.body.classList.toggle("stale", !page);
  document.title = page?.title ?? "disconnected · akv";
  if (page) {
    answeredAt = Date.now();
    for (const id of ["name", "connection", "main"]) show(id, page[id]);
  } else {
    show("connection", { tag: "span", attributes: { class: "badge warn" }, children: outageText(response) });
  }
}

poll();
