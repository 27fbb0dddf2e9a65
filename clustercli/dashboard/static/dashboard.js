// Polls state.json and renders it. Names from the cluster are untrusted, so they only ever become text nodes.

const POLL_MS = 2000;
const TIMEOUT_MS = 5000;
const HEALTH = ["healthy", "sick", "unknown"];
const TONES = {
  good: ["healthy", "started", "ready", "running", "live"],
  bad: ["sick", "critical", "lost", "failed", "unreachable", "foreign", "mismatch", "duplicate", "missing"],
  info: ["draining", "starting", "pending"],
  muted: ["stopped", "disabled"],
};
const BOX = { width: 116, height: 34, gap: 10, rowPitch: 92, characters: 16 };
const HISTORY_STEPS = 30;
// Each entry has a heading, the key of the formatted value, and the history field to plot.
const MEASURES = [
  ["Hit ratio", "hit_ratio", "hit_ratio"],
  ["Read", "read", "read_bytes_per_second"],
  ["Write", "write", "written_bytes_per_second"],
  ["Lookup p50 / p99", "latency", "lookup_p99_seconds"],
];

// A single server does not implement the calls about a cluster's members.
const inCluster = (state) => state.members.supported;

// --- Elements ---

function html(tag, className, ...children) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...children.flat(Infinity).filter((child) => child || child === 0));
  return element;
}

function svg(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

const toneOf = (state) => Object.keys(TONES).find((tone) => TONES[tone].includes(state)) ?? "warn";
const badge = (state) => html("span", `badge ${toneOf(state)}`, state);
const bold = (text) => html("b", "", text);
const small = (text) => text && html("small", "", text);
const empty = (text) => html("p", "empty", text);
const notice = (tone, ...children) => html("p", `notice ${tone}`, children);

function tableRow(tag, cells) {
  const elements = cells.map((cell) => html(tag, "", cell));
  return html("tr", "", elements);
}

function table(headings, rows, whenEmpty) {
  if (!rows.length) return empty(whenEmpty);
  const body = rows.map((cells) => tableRow("td", cells));
  return html("table", "", tableRow("th", headings), body);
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

// --- Text ---

const count = (number, noun, plural = `${noun}s`) => `${number} ${number === 1 ? noun : plural}`;
const capitalize = (text) => text[0].toUpperCase() + text.slice(1);
const percent = (used, total) => `${Math.round((100 * used) / total)}%`;
const utc = (seconds) => `${new Date(seconds * 1000).toLocaleString("sv", { timeZone: "UTC" })}Z`;

function duration(seconds) {
  if (seconds < 120) return `${Math.round(seconds)} s`;
  return seconds < 7200 ? `${Math.round(seconds / 60)} min` : `${Math.round(seconds / 3600)} h`;
}

function bytes(value) {
  const power = Math.floor(Math.log2(value || 1) / 10);
  return `${Number((value / 1024 ** power).toFixed(1))} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][power]}`;
}

// --- Traffic ---

// Plots a field's history, with the y axis starting at zero and the newest step at the right edge. A step
// whose value is null, because it had no lookups, leaves a gap.
function plot(history, field) {
  const values = history.map((rates) => rates[field]);
  const top = field === "hit_ratio" ? 1 : Math.max(...values) || 1;
  let [line, area] = ["", ""];
  values.forEach((value, index) => {
    if (value === null) return;
    const [x, y] = [HISTORY_STEPS - values.length + index, (100 - (100 * value) / top).toFixed(1)];
    line += `${(values[index - 1] ?? null) === null ? "M" : "L"}${x} ${y}h1`;
    area += `M${x} 100V${y}h1V100z`;
  });
  return svg(
    "svg",
    { class: "plot", viewBox: `0 0 ${HISTORY_STEPS} 100`, preserveAspectRatio: "none", "aria-hidden": true },
    svg("path", { class: "area", d: area }),
    svg("path", { class: "line", d: line }),
  );
}

const recent = (series, key) => small(`recent: ${series.text[key]}`);
const measureCells = (series) =>
  MEASURES.map(([, key, field]) => [series.total_text[key], recent(series, key), plot(series.history, field)]);

function cache({ cluster, namespaces, details, period, warnings }) {
  const charts = MEASURES.map(([title, key, field]) =>
    html(
      "div",
      "",
      small(title),
      html("strong", "", cluster.total_text[key]),
      recent(cluster, key),
      plot(cluster.history, field),
    ),
  );
  const rows = namespaces.map((series) => [html("b", "name", series.name), ...measureCells(series)]);
  return [
    warnings.map((text) => notice("warn", text)),
    html("div", "charts", charts),
    small(`${period} The plots span 5 min.`),
    html("div", "rows", table(["Namespace", ...MEASURES.map(([title]) => title)], rows, "No namespace is in use.")),
    details.map((detail) => [
      html("h3", "detail", capitalize(detail.title)),
      html("div", "rows", table(detail.headings.map(capitalize), detail.rows)),
    ]),
  ];
}

function cardTraffic(serial, { data, stale }) {
  if (stale || !data) return MEASURES.map(() => html("span", "empty", "unknown"));
  const series = data.cards.find(({ name }) => name === serial);
  return series ? measureCells(series) : MEASURES.map(() => "–");
}

function versionText(version) {
  return version?.release ? `${version.release} (${version.commit})` : "unknown";
}

function gateways({ gateways, gateway_count }, state) {
  const rows = gateways.map((gateway) => [
    [html("b", "name", gateway.hostname), inCluster(state) && small(`certificate ${gateway.certificate}`)],
    gateway.gateway_id.slice(0, 8),
    [...new Set([gateway.control_version, gateway.dataplane_version].map(versionText))].join(", dataplane "),
    gateway.late ? "unknown" : gateway.clients,
    gateway.late ? "unknown" : gateway.memory_text,
    [`${duration(gateway.age_seconds)} ago `, gateway.late && badge("late")],
  ]);
  return [
    gateway_count > rows.length && small(`${rows.length} of ${gateway_count} are listed.`),
    table(["Host", "ID", "Release", "Clients", "Memory", "Last report"], rows, "No gateway has reported."),
  ];
}

// --- Panels ---

function alarms({ alarms, gateways_unknown }) {
  const unknown = gateways_unknown ? " Unreachable cards are unknown until the gateways have reported." : "";
  if (!alarms.length) return empty(`No active alarms.${unknown}`);
  const notices = alarms.map(({ severity, name, subject, text, remedy }) =>
    notice(toneOf(severity), badge(severity), " ", bold(subject), `: ${text}`, small(`${name} · ${remedy}`)),
  );
  return unknown ? [...notices, empty(unknown)] : notices;
}

function quorum({ members, leader, current }) {
  const rows = members.map((member) => [
    bold(member.host),
    (member.learner ? "learner" : "voter") + (current && member.host === leader ? ", leader" : ""),
    badge(member.state || "unknown"),
  ]);
  return table(["Host", "Role", "etcd"], rows, "No members.");
}

// Returns the states to show for a card. The recorded health is not enough, for two reasons. A host reports a
// stopped card before the leader marks it sick. Also, only the gateways detect a hung, slow or saturated
// card, so these states come from the alarms.
function cardStates(card, place, { status }) {
  if (!place) return ["missing"];
  if (!place.in_use) return [place.check];
  const health = HEALTH[place.health_xdp];
  const reported = ["unreachable", "slow", "saturated"].find((fault) =>
    status.data?.alarms.some(({ name, subject }) => name === `card-${fault}` && subject === card.xdp_serial),
  );
  if (place.state === "running") return [reported && health === "healthy" ? reported : health];
  return health === "sick" ? [health, place.state] : [place.state];
}

// Returns the cells for the fill, the eviction age and the wear.
function cardUsage(serial, source) {
  const usage = source.data?.cards.find((card) => card.xdp_serial === serial);
  if (!usage?.capacity_bytes || source.stale) {
    const title = source.error ?? usage?.error ?? "";
    return [0, 1, 2].map(() => Object.assign(html("span", "empty", "unknown"), { title }));
  }
  const share = percent(usage.used_bytes, usage.capacity_bytes);
  const bar = svg("svg", { class: "fill", width: 100 }, svg("rect", { width: share, height: 6 }));
  const [rate, ...details] = usage.wear_lines;
  const wear = [usage.wear?.above_rating ? badge(rate) : rate, details.map(small)];
  return [[bar, small(`${share} of ${bytes(usage.capacity_bytes)}`)], usage.eviction_text, wear];
}

function cardReason(place, health, { status }) {
  if (!place) return "no host lists it";
  if (health === "unreachable") return "a gateway cannot use it";
  if (health === "slow") return "a gateway finds it slow";
  if (health === "saturated") return "transfers queue for it";
  if (health === "healthy") return status.data?.gateways_unknown && "gateway access unknown";
  return place.in_use ? place.reason : place.check_text;
}

// Returns a row of numbers, and a row of the table's full width for long texts such as the drives' paths.
function cardRows(card, place, state) {
  const states = cardStates(card, place, state);
  const cells = [
    bold(card.xdp_serial),
    [states.map(badge), card.draining && badge("draining")],
    ...cardTraffic(card.xdp_serial, state.traffic),
    ...cardUsage(card.xdp_serial, state.usage),
  ];
  const slot = card.slot < 0 ? "no slot" : `slot ${card.slot}`;
  const location = inCluster(state) ? [slot, place?.host, place?.device] : [place?.device];
  const reason = cardReason(place, states[0], state);
  const details = html("td", "details", reason, small(location.filter(Boolean).join(" · ")));
  details.colSpan = cells.length;
  return html("tbody", "", tableRow("td", cells), html("tr", "", details));
}

function cards({ cards }, state) {
  if (!cards.length) return empty("No host reports a card.");
  const bodies = cards.map((card) =>
    (card.places.length ? card.places : [null]).map((place) => cardRows(card, place, state)),
  );
  const measures = ["Part of hit ratio", ...MEASURES.slice(1).map(([title]) => title)];
  const headings = ["Serial", "Health", ...measures, "Fill", "Evicts after", "Writes per day"];
  return html("table", "", tableRow("th", headings), bodies);
}

const nodeState = (node) => (node.state === "ready" && !node.connected ? "disconnected" : node.state);

function nodes({ nodes }) {
  const rows = nodes.map((node) => [
    bold(node.node_id),
    [badge(nodeState(node)), node.draining && badge("draining"), node.problems.map(small)],
    node.gpus ? `${node.gpus_free} of ${node.gpus} free` : "–",
    node.memory_total_bytes ? bytes(node.memory_total_bytes) : "–",
    node.shards,
  ]);
  return table(["Node", "State", "GPUs", "Memory", "Shards"], rows);
}

function shards({ shards, unplaced, waiting }) {
  const rows = [
    ...unplaced.map((replica) => [
      bold(replica.replica_id),
      [badge("unplaced"), small(replica.reason)],
      "",
      "",
    ]),
    ...shards.map((shard) => [
      bold(shard.shard_id),
      [badge(shard.state === "unspecified" ? "pending" : shard.state), small(shard.reason)],
      shard.node_id,
      shard.address,
    ]),
  ];
  const list = table(["Shard", "State", "Node", "Address"], rows);
  return [waiting && notice("warn", waiting), list];
}

function events({ events }) {
  if (!events.length) return empty("No events yet.");
  return events
    .toReversed()
    .map(({ time, kind, subject, text }) =>
      html("p", "event", small(`${utc(time)} · ${kind}`), bold(subject), ` ${text}`),
    );
}

function fabrics({ fabrics }) {
  return fabrics.map((fabric) => {
    const facts = [fabric.kind, count(fabric.node_ids.length, "node")];
    if (fabric.scan_age_seconds !== null) {
      facts.push(count(fabric.switches, "switch", "switches"), count(fabric.links, "link"));
      facts.push(`scanned ${duration(fabric.scan_age_seconds)} ago`);
    }
    const problems = fabric.problems.map((text) =>
      notice(text.startsWith("link lost") ? "bad" : "warn", text),
    );
    return html(
      "article",
      "",
      html("h3", "", fabric.name),
      small(facts.join(" · ")),
      graph(fabric.graph),
      problems,
    );
  });
}

function graph({ rows, edges }) {
  if (!edges.length) return null;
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
  return html("div", "graph", image);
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

// --- Summary tiles: each returns a value, a caption and a tone ---

function ratio(items, isGood, caption) {
  const good = items.filter(isGood).length;
  if (!items.length) return ["none", "", "muted"];
  return [`${good} of ${items.length}`, caption, good === items.length ? "good" : good ? "warn" : "bad"];
}

function alarmsTile({ alarms }) {
  const critical = alarms.filter((alarm) => alarm.severity === "critical").length;
  return alarms.length
    ? [alarms.length, `${critical} critical`, critical ? "bad" : "warn"]
    : ["none", "", "good"];
}

function quorumTile({ members, current }, { cluster }) {
  if (!current) return ["lost", "etcd is unavailable", "bad"];
  const spare = cluster.stale ? undefined : cluster.data?.etcd_quorum.tolerated_failures;
  const caption = spare === undefined ? "voters" : `tolerates ${count(spare, "failure")}`;
  return ratio(
    members.filter((member) => !member.learner),
    (member) => member.state === "started",
    caption,
  );
}

function cardsTile({ cards, card_limit }, state) {
  const isHealthy = (card) => card.places.some((place) => cardStates(card, place, state)[0] === "healthy");
  return ratio(cards, isHealthy, inCluster(state) ? `healthy, limit ${card_limit}` : "healthy");
}

function fillTile({ cards }) {
  const sum = (key) => cards.reduce((total, card) => total + card[key], 0);
  const [used, total] = [sum("used_bytes"), sum("capacity_bytes")];
  return total ? [percent(used, total), `${bytes(used)} of ${bytes(total)}`, ""] : ["unknown", "", "muted"];
}

function gatewaysTile({ gateway_count: all, late_gateway_count: late, window_seconds }) {
  if (!all && !window_seconds) return ["unknown", "no numbers yet", "muted"];
  return all ? [`${all - late} of ${all}`, "reporting", late ? "warn" : "good"] : ["none", "", "muted"];
}

function tokensTile({ cluster: { total } }) {
  if (!total) return ["unknown", "", "muted"];
  return [total.restored_tokens.toLocaleString("en", { notation: "compact" }), "instead of computed", ""];
}

const nodesTile = ({ nodes }) => ratio(nodes, (node) => nodeState(node) === "ready", "ready");
const shardsTile = (data) =>
  ratio([...data.shards, ...data.unplaced], (one) => one.state === "running", "running");

// --- Page ---

// Each entry has a title, the name of a source in state.json, and a render function.
const TILES = [
  ["Alarms", "status", alarmsTile],
  ["Quorum", "members", quorumTile],
  ["Cards", "cards", cardsTile],
  ["Cache fill", "usage", fillTile],
  ["Tokens restored", "traffic", tokensTile],
  ["Gateways", "traffic", gatewaysTile],
  ["Nodes", "nodes", nodesTile],
  ["Shards", "shards", shardsTile],
];
const PANELS = {
  alarms: ["Alarms", "status", alarms],
  cache: ["Cache", "traffic", cache],
  cards: ["Cards", "cards", cards],
  gateways: ["Gateways", "traffic", gateways],
  quorum: ["Quorum", "members", quorum],
  fabrics: ["Fabrics", "fabrics", fabrics],
  events: ["Recent events", "events", events],
  nodes: ["Nodes", "nodes", nodes],
  shards: ["Shards", "shards", shards],
};
// The fleet is optional, so its tiles and panels appear only if these functions return at least one item.
const FLEET_ITEMS = {
  fabrics: ({ fabrics }) => fabrics,
  nodes: ({ nodes }) => nodes,
  shards: ({ shards, unplaced }) => [...shards, ...unplaced],
};

function isShown([, name], state) {
  const { data, supported } = state[name];
  return name in FLEET_ITEMS ? data !== null && FLEET_ITEMS[name](data).length > 0 : supported;
}

const ageText = (seconds) => (seconds === null ? "age unknown" : `${duration(seconds)} old`);

// Returns a copy of the state in which further sources are marked stale, because no leader updates them or
// the dashboard command is unreachable. `offlineSeconds` is the time since the last successful poll, or 0.
function withStaleness(received, offlineSeconds) {
  const state = structuredClone(received);
  const status = state.status.data;
  // Reads from etcd can succeed while the leader cannot write, so freshly read records may still be stale.
  for (const source of status?.stale ? [state.cards, state.events] : []) {
    if (source.stale) continue;
    Object.assign(source, {
      stale: true,
      age_seconds: status.age_seconds,
      error: "no leader is updating it",
    });
  }
  for (const source of offlineSeconds ? Object.values(state) : []) {
    source.stale = true;
    if (source.age_seconds !== null) source.age_seconds += offlineSeconds;
  }
  return state;
}

function renderTile([title, name, render], state) {
  const { data, stale, age_seconds } = state[name];
  const [value, caption, tone] = data ? render(data, state) : ["unknown", "", "muted"];
  const note = data && stale ? `stale, ${ageText(age_seconds)}` : caption;
  return html(
    "div",
    `tile ${tone} ${stale ? "stale" : ""}`,
    small(title),
    html("strong", "", value),
    small(note),
  );
}

function renderPanel(section, [title, name, render], state) {
  const { data, stale, age_seconds, error } = state[name];
  const warning =
    stale && notice("warn", bold(data ? `Stale, ${ageText(age_seconds)}` : "Unavailable"), small(error));
  const content = data ? render(data, state) : !stale && empty("Loading");
  section.classList.toggle("stale", stale);
  patch(section, [html("h2", "", title), html("div", "", warning), html("div", "content", content)]);
}

function renderPage(state, offline) {
  const name = (state.members.data ?? state.cards.data)?.cluster_name ?? "";
  const active = state.status.data?.alarms.length;
  const stale = Object.values(state).some((source) => source.stale);
  const connection = offline ? "no response from the dashboard command" : stale ? "stale data" : "live";
  document.title = `${active ? `(${active}) ` : ""}akv ${name}`;
  document.getElementById("name").textContent = name;
  patch(document.getElementById("connection"), [badge(connection)]);
  patch(
    document.getElementById("summary"),
    TILES.filter((tile) => isShown(tile, state)).map((tile) => renderTile(tile, state)),
  );
  for (const [id, panel] of Object.entries(PANELS)) {
    const section = document.getElementById(id);
    if (isShown(panel, state)) renderPanel(section, panel, state);
    else section.replaceChildren();
  }
}

let last = null;

async function poll() {
  let offline = false;
  try {
    const response = await fetch("state.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    last = { state: await response.json(), at: Date.now() };
  } catch {
    offline = true;
  }
  setTimeout(poll, POLL_MS);
  if (last) renderPage(withStaleness(last.state, offline ? (Date.now() - last.at) / 1000 : 0), offline);
}

poll();
