// @ts-check
// Polls overview.json and draws it. Text reaches the document only as text nodes.

/**
 * @typedef {Record<string, number>} Latencies Counts by the upper bound of their bucket in microseconds.
 * @typedef {{lookups: number, misses: number, evictions: number, loads: Latencies}} CacheCounters
 * @typedef {{at_ms: number, job: string, on_cpu_us: number, off_cpu_us: number, max_us: number}} Stall
 * @typedef {{started_ms: number, uptime_ms: number, cache: CacheCounters, reads: Latencies, writes: Latencies, failures: number,
 *   turns: Latencies, busy_permille: number, used_bytes: number, memory_max: number, full?: string, clients: number,
 *   frozen_instances: number, sink_trouble?: string, stalls?: Stall[]}} Counters
 * @typedef {{id: number, address: string, state: keyof typeof NODE_STATES, is_voter: boolean, core_role: string | null,
 *   leads_core: boolean, counters: Counters | null}} Member
 * @typedef {{id: number, slots: [number, number], state: keyof typeof GROUP_STATES, leader: number, members: number[],
 *   learners?: number[], load: [requests: number, bytes: number] | null}} Group
 * @typedef {{nodes: [number, number], state: keyof typeof LINK_STATES, round_trip_us: number | null}} Link
 * @typedef {{from: number, to: number}} Transfer
 * @typedef {{paused: boolean, planned_count: number, reconfiguring_count: number,
 *   moving: {group: number, replica?: Transfer, leader?: Transfer}[],
 *   reshaping: ({split: {group: number, at: number[]}} | {merge: {first: number, second: number}})[]}} Moves
 * @typedef {{at_ms: number, kind: keyof typeof FAILOVER_TONES, text: string}} Failover
 * @typedef {{cluster: string, node: number, version: string, reaches_core: boolean,
 *   tolerance: {core: number, groups: number, remedies: string[]} | null, moves: Moves | null, nodes: Member[],
 *   links: Link[], groups: Group[], failovers: Failover[]}} Overview
 * @typedef {{rate: number, latencies: Latencies}} Traffic The requests of one interval.
 * @typedef {{lookups: number, misses: number, evictions: number, loads: Traffic}} CacheRates Per second.
 * @typedef {{reads: Traffic, writes: Traffic, turns: Traffic, failureRate: number, cache: CacheRates}} Interval
 * @typedef {Interval & {at: number, hasFailure: boolean}} Point
 */

const POLL_MS = 1000;
const TIMEOUT_MS = 3000;
const HISTORY_MS = 300_000;
/** A longer time between two samples is a gap in the charts. */
const GAP_MS = 5000;
const NODE_STATES = { up: "good", draining: "warn", unknown: "faint", silent: "warn", down: "bad" };
const GROUP_STATES = {
  serving: "serving",
  moving: "moving",
  degraded: "serving with a replica missing",
  unknown: "no report from its leader",
  unavailable: "unavailable",
};
/** In the order in which links are listed. */
const LINK_STATES = { cut: "bad", down: "faint", up: "good" };
/** The links of nine nodes. */
const LINKS_MAX = 36;
const FAILOVER_TONES = { failure: "bad", failover: "warn", recovery: "good" };

/** @type {Map<number, {counters: Counters, interval: Interval | null}>} By node. */
let samples = new Map();
/** @type {Point[]} */
let points = [];
/** @type {Overview | null} */
let latest = null;
let answeredAt = 0;
/** @type {number | null} The group under the pointer. */
let pointed = null;

// Text and elements

/** @param {string} selector */
const find = (selector) => /** @type {HTMLElement} */ (document.querySelector(selector));

/** @param {string} tag @param {string} className @param {(Node | string)[]} children */
function make(tag, className, ...children) {
  const element = document.createElement(tag);
  element.className = className;
  element.append(...children);
  return element;
}

/** Shows the parts of a text that are in backticks as code.
 * @param {string} text */
const withCode = (text) => text.split("`").map((part, at) => (at % 2 === 1 ? make("code", "", part) : part));

/** @param {string} tag @param {Record<string, string | number>} attributes */
function shape(tag, attributes, text = "") {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, String(value));
  element.textContent = text;
  return element;
}

/** Leaves unchanged content alone, so that it can be selected and is not announced again.
 * @param {string} selector @param {(Node | string)[]} children */
function fill(selector, children) {
  const parent = find(selector);
  const copy = parent.cloneNode();
  for (const child of children) copy.appendChild(typeof child === "string" ? new Text(child) : child);
  if (!copy.isEqualNode(parent)) parent.replaceChildren(...copy.childNodes);
}

/** @param {HTMLElement} element @param {number} share From 0 to 1. */
function shade(element, share) {
  element.style.setProperty("--share", `${Math.round(100 * share)}%`);
  return element;
}

/** @param {number} value @param {number} step @param {string[]} units */
function scaled(value, step, units) {
  let unit = 0;
  for (; value >= 999.5 && unit < units.length - 1; unit++) value /= step;
  return `${Number(value.toPrecision(3))}${units[unit]}`;
}

/** @param {number} value */
const count = (value) => scaled(value < 10 ? Math.round(value * 10) / 10 : Math.round(value), 1000, ["", " k", " M", " G"]);
/** @param {number} value */
const bytes = (value) => scaled(value, 1024, [" B", " KiB", " MiB", " GiB", " TiB"]);
/** @param {number | null} us */
const duration = (us) => (us === null ? "–" : scaled(us, 1000, [" µs", " ms", " s"]));
/** @param {number} number @param {string} noun */
const plural = (number, noun) => `${number} ${noun}${number === 1 ? "" : "s"}`;
/** @param {number[]} values */
const sum = (values) => values.reduce((total, value) => total + value, 0);

/** @param {number} ms Since the Unix epoch. */
function time(ms) {
  const date = new Date(ms);
  const isToday = date.toDateString() === new Date().toDateString();
  return date.toLocaleString([], { timeStyle: "medium", hourCycle: "h23", dateStyle: isToday ? undefined : "short" });
}

// Rates and percentiles

/** @param {Traffic} traffic @param {number} share @returns {number | null} The bucket's bound in microseconds. */
function quantile({ latencies }, share) {
  let rank = sum(Object.values(latencies)) * share;
  // Integer keys are listed in ascending order.
  for (const [bound, number] of Object.entries(latencies)) if (number > 0 && (rank -= number) <= 0) return Number(bound);
  return null;
}

/** @param {Counters} now @param {Counters} before @returns {Interval | null} */
function between(now, before) {
  const ms = now.uptime_ms - before.uptime_ms;
  if (now.started_ms !== before.started_ms || ms <= 0 || ms > GAP_MS) return null;
  /** @param {Latencies} later @param {Latencies} earlier */
  const traffic = (later, earlier) => {
    const latencies = { ...later };
    for (const [bound, number] of Object.entries(earlier)) latencies[bound] -= number;
    return { rate: (1000 * sum(Object.values(latencies))) / ms, latencies };
  };
  /** `CONFIG RESETSTAT` lowers these.
   * @param {"lookups" | "misses" | "evictions"} name */
  const rate = (name) => (1000 * Math.max(0, now.cache[name] - before.cache[name])) / ms;
  return {
    reads: traffic(now.reads, before.reads),
    writes: traffic(now.writes, before.writes),
    turns: traffic(now.turns, before.turns),
    failureRate: (1000 * (now.failures - before.failures)) / ms,
    cache: { lookups: rate("lookups"), misses: rate("misses"), evictions: rate("evictions"), loads: traffic(now.cache.loads, before.cache.loads) },
  };
}

/** @param {Traffic[]} parts @returns {Traffic} */
function total(parts) {
  /** @type {Latencies} */
  const latencies = {};
  for (const [bound, number] of parts.flatMap((part) => Object.entries(part.latencies))) {
    latencies[bound] = (latencies[bound] ?? 0) + number;
  }
  return { rate: sum(parts.map((part) => part.rate)), latencies };
}

/** @param {Overview} overview @param {number} at */
function record(overview, at) {
  const before = samples;
  samples = new Map();
  for (const { id, counters } of overview.nodes) {
    if (!counters) continue;
    const last = before.get(id);
    const isRepeated = last?.counters.uptime_ms === counters.uptime_ms;
    samples.set(id, last && isRepeated ? last : { counters, interval: last ? between(counters, last.counters) : null });
  }
  // The first round has only this node's report, which would understate the cluster's rate.
  const isPartial = overview.nodes.some((node) => node.state === "up" && !samples.get(node.id)?.interval);
  const intervals = [...samples.values()].flatMap((sample) => sample.interval ?? []);
  const seenUntil = latest ? (latest.failovers[0]?.at_ms ?? 0) : Infinity;
  const hasFailure = overview.failovers.some((it) => it.kind === "failure" && it.at_ms > seenUntil);
  points = points.filter((point) => at - point.at <= HISTORY_MS);
  if (intervals.length > 0 && (hasFailure || !isPartial)) {
    const [reads, writes] = [total(intervals.map((it) => it.reads)), total(intervals.map((it) => it.writes))];
    /** @param {"lookups" | "misses" | "evictions"} name */
    const rate = (name) => sum(intervals.map((it) => it.cache[name]));
    const cache = { lookups: rate("lookups"), misses: rate("misses"), evictions: rate("evictions"), loads: total(intervals.map((it) => it.cache.loads)) };
    const turns = total(intervals.map((it) => it.turns));
    points.push({ at, hasFailure, cache, reads, writes, turns, failureRate: sum(intervals.map((it) => it.failureRate)) });
  }
}

/** Returns the last interval of the whole cluster, if it is recent. */
const current = () => points.findLast((point) => answeredAt - point.at <= GAP_MS);

// Views

/** @param {string} tone @param {string} health @param {string} notice */
function drawHealth(tone, health, notice) {
  find("#health").className = `pill ${tone}`;
  fill("#health", [health]);
  Object.assign(find("#notice"), { className: `notice ${tone === "bad" ? tone : "warn"}`, hidden: !notice });
  fill("#notice", [notice]);
  document.title = `${health} · ${latest?.cluster ?? "Quorate"}`;
}

/** @param {Overview} overview */
function drawSummary({ cluster, node, version, nodes, links, groups, tolerance, reaches_core }) {
  /** @param {Group["state"]} state */
  const groupsIn = (state) => groups.filter((group) => group.state === state).length;
  const [unavailable, unknown, degraded] = [groupsIn("unavailable"), groupsIn("unknown"), groupsIn("degraded")];
  const absent = nodes.filter(({ state }) => state === "down" || state === "silent");
  const up = nodes.filter(({ state }) => state === "up" || state === "draining").length;
  const cuts = links.filter(({ state }) => state === "cut").length;
  const full = nodes.find(({ counters }) => counters?.full);
  const sink = nodes.find(({ counters }) => counters?.sink_trouble);
  const frozen = nodes.reduce((count, { counters }) => count + (counters?.frozen_instances ?? 0), 0);
  if (!reaches_core) {
    drawHealth("bad", "No core majority", `Node ${node} cannot reach a majority of the consistent core. Its view may be out of date.`);
  } else if (groups.length === 0) drawHealth("warn", "Starting", "");
  else if (unavailable > 0) drawHealth("bad", `${plural(unavailable, "group")} unavailable`, "");
  else if (cuts > 0) drawHealth("bad", `${plural(cuts, "link")} cut`, "");
  else if (full) drawHealth("bad", "Memory full", `Node ${full.id}: ${full.counters?.full}.`);
  else if (frozen > 0) drawHealth("bad", `${plural(frozen, "instance")} frozen`, "MACHINE LIST shows the keys and reasons.");
  else if (sink) drawHealth("bad", "Database behind", `Node ${sink.id}: ${sink.counters?.sink_trouble}.`);
  else if (absent.length + degraded + unknown > 0) drawHealth("warn", "Degraded", "");
  else drawHealth("good", "Healthy", "");
  fill("#cluster", [cluster]);
  fill("#source", [`Quorate ${version} · seen from node ${node} at ${time(answeredAt)}`]);

  /** @param {string} title @param {string} value @param {string} tone @param {string} note */
  const tile = (title, value, tone, note) =>
    make("div", "tile", make("h2", "", title), make("strong", tone, value), make("span", "faint", ...withCode(note)));
  const failures = tolerance && Math.min(tolerance.core, tolerance.groups);
  const survives = failures ? `Can lose ${plural(failures, absent.length > 0 ? "more node" : "node")}`
    : `Cannot lose ${absent.length > 0 ? "another" : "a"} node`;
  const remedy = tolerance ? `To raise it: ${tolerance.remedies.join(", and ")}` : "not known to this node";
  const missing = absent.length > 3 ? `${absent.length} are missing` : absent.map(({ id, state }) => `node ${id} is ${state}`).join(", ");
  const [serving, now] = [groups.length - unavailable - unknown, current()];
  const [rate, failureRate] = now ? [now.reads.rate + now.writes.rate, now.failureRate] : [0, 0];
  fill("#tiles", [
    tile("Nodes up", `${up} of ${nodes.length}`, absent.length > 0 ? "warn" : "", missing || plural(nodes.filter((it) => it.is_voter).length, "voter")),
    tile("Groups serving", `${serving} of ${groups.length}`, unavailable > 0 ? "bad" : "",
      degraded > 0 ? `${degraded} with a replica missing` : `${bytes(sum(groups.map((group) => group.load?.[1] ?? 0)))} of data`),
    tile("Requests per second", now ? count(rate) : "–", "",
      plural(sum(nodes.map((it) => it.counters?.clients ?? 0)), "client")),
    tile("Errors per second", now ? count(failureRate) : "–", failureRate > 0 ? "bad" : "",
      failureRate > 0 ? `${Number((100 * Math.min(1, failureRate / rate)).toPrecision(2))}% of requests` : "refusals and unknown outcomes"),
    tile("Fault tolerance", failures === null ? "–" : survives, failures === 0 ? "warn" : "", remedy),
  ]);
}

/** @param {string} selector @param {(value: number) => string} format
 * @param {Record<string, (point: Interval) => number | null>} series One or two, by name. */
function drawChart(selector, format, series) {
  const [width, height, left, top, bottom] = [find(`${selector} .plot`).clientWidth, 124, 46, 6, 106];
  const span = Math.min(HISTORY_MS, 60_000 * Math.max(1, Math.ceil((answeredAt - (points[0]?.at ?? answeredAt)) / 60_000)));
  const peak = Math.max(2, ...Object.values(series).flatMap((read) => points.map((point) => read(point) ?? 0)));
  const power = 10 ** Math.floor(Math.log10(peak));
  const limit = power * ([1, 2, 3, 4, 6, 8].find((factor) => factor * power >= peak) ?? 10);
  /** @param {number} at */
  const x = (at) => width - 2 - ((answeredAt - at) / span) * (width - 2 - left);
  /** @param {number} value */
  const y = (value) => bottom - (value / limit) * (bottom - top);
  const svg = shape("svg", { viewBox: `0 0 ${width} ${height}`, "aria-hidden": "true" });
  for (const value of [0, limit / 2, limit]) {
    svg.append(shape("line", { x1: left, x2: width, y1: y(value), y2: y(value) }));
    svg.append(shape("text", { x: left - 6, y: y(value) + 4, "text-anchor": "end" }, value > 0 ? format(value) : "0"));
  }
  svg.append(shape("text", { x: left, y: height - 3 }, `${span / 60_000} min ago`));
  svg.append(shape("text", { x: width, y: height - 3, "text-anchor": "end" }, "now"));
  for (const { at } of points.filter((point) => point.hasFailure)) {
    svg.append(shape("line", { class: "failure", x1: x(at), x2: x(at), y1: top, y2: bottom }));
  }
  const legend = Object.entries(series).map(([name, read], index) => {
    const [tone, now] = [index === 0 ? "first" : "second", current()];
    const steps = points.map((point, at) => {
      const [value, before] = [read(point), points[at - 1]];
      const isJoined = before && read(before) !== null && point.at - before.at <= GAP_MS;
      return value === null ? "" : `${isJoined ? "L" : "M"}${x(point.at).toFixed(1)} ${y(value).toFixed(1)}h0`;
    });
    svg.append(shape("path", { class: tone, d: steps.join("") }));
    const value = now ? read(now) : null;
    return make("span", "", make("span", `dot ${tone}`), `${name} ${value === null ? "–" : format(value)}`);
  });
  fill(`${selector} .plot`, [svg]);
  fill(`${selector} .legend`, legend);
}

function drawCharts() {
  drawChart("#rates", count, { reads: (it) => it.reads.rate, writes: (it) => it.writes.rate });
  for (const kind of /** @type {const} */ (["writes", "reads"])) {
    drawChart(`#${kind}`, duration, { p50: (it) => quantile(it[kind], 0.5), p99: (it) => quantile(it[kind], 0.99) });
  }
  for (const kind of /** @type {const} */ (["turns", "writes", "reads"])) {
    drawChart(`#${kind}-tail`, duration, { "p99.9": (it) => quantile(it[kind], 0.999), max: (it) => quantile(it[kind], 1) });
  }
  const isCache = [...samples.values()].some(({ counters: { cache } }) => cache.evictions + sum(Object.values(cache.loads)) > 0);
  find("#cache").hidden = !isCache;
  if (!isCache) return;
  drawChart("#hits", (share) => `${Number(share.toPrecision(3))}%`, {
    hits: ({ cache }) => (cache.lookups > 0 ? 100 * Math.max(0, 1 - cache.misses / cache.lookups) : null),
  });
  drawChart("#turnover", count, { loads: (it) => it.cache.loads.rate, "evictions on all replicas": (it) => it.cache.evictions });
  drawChart("#loads", duration, { p50: (it) => quantile(it.cache.loads, 0.5), p99: (it) => quantile(it.cache.loads, 0.99) });
}

/** @param {Overview} overview */
function drawNodes({ nodes, groups }) {
  /** @param {number} share @param {string} text */
  const bar = (share, text) => make("span", "", shade(make("i", `bar ${share < 0.9 ? "first" : "warn"}`), share), text);
  /** @param {Member} node */
  const row = ({ id, state, address, is_voter, leads_core, core_role, counters }) => {
    const interval = samples.get(id)?.interval;
    const traffic = [interval?.reads, interval?.writes].flatMap((it) => (it ? [count(it.rate), duration(quantile(it, 0.99))] : ["–", "–"]));
    const copies = state === "up" ? groups.filter((group) => group.learners?.includes(id)).length : 0;
    const isAbstaining = is_voter && core_role !== null && core_role !== "voting";
    const cells = [
      String(id),
      make("span", `dot ${NODE_STATES[state]}`, copies > 0 ? `up, copying ${copies}` : state),
      address,
      isAbstaining ? make("span", "warn", `not voting (${core_role})`) : leads_core ? "leader" : is_voter ? "voter" : "–",
      counters ? bar(counters.busy_permille / 1000, `${Math.round(counters.busy_permille / 10)}%`) : "–",
      ...traffic,
      String(groups.filter((group) => group.leader === id).length),
      String(groups.filter((group) => group.members.includes(id)).length),
      counters ? count(counters.clients) : "–",
      counters ? make("span", counters.used_bytes < 0.9 * counters.memory_max ? "" : "warn", `${bytes(counters.used_bytes)} of ${bytes(counters.memory_max)}`) : "–",
    ];
    return make("tr", counters ? "" : "faint", ...cells.map((cell) => make("td", "", cell)));
  };
  // In a table that scrolls, trouble comes first.
  const rank = (/** @type {Member} */ node) => Number(nodes.length > 12 && node.state === "up");
  fill("#nodes", nodes.toSorted((one, other) => rank(one) - rank(other)).map(row));
}

/** @param {Overview} overview */
function drawLinks({ links }) {
  const rank = (/** @type {Link} */ link) => Object.keys(LINK_STATES).indexOf(link.state);
  // If not all fit, trouble and long round trips come first.
  const shown = links.length <= LINKS_MAX ? links
    : links.toSorted((one, other) => rank(one) - rank(other) || (other.round_trip_us ?? 0) - (one.round_trip_us ?? 0)).slice(0, LINKS_MAX);
  /** @param {Link} link */
  const item = ({ nodes, state, round_trip_us }) =>
    make("span", state === "up" ? "" : LINK_STATES[state], make("span", `dot ${LINK_STATES[state]}`),
      `${nodes.join("–")}: ${state === "up" ? duration(round_trip_us) : state}`);
  const rest = links.length > shown.length ? [make("span", "faint", `and ${links.length - shown.length} more`)] : [];
  find("section:has(#links)").hidden = links.length === 0;
  fill("#links", [...shown.map(item), ...rest]);
}

/** @param {Overview} overview */
function drawMap({ groups }) {
  const peak = groups.reduce((most, group) => Math.max(most, group.load?.[0] ?? 0), 10);
  /** @type {Map<number, Group[]>} */
  const lanes = new Map();
  for (const group of groups) lanes.get(group.leader)?.push(group) ?? lanes.set(group.leader, [group]);
  const density = groups.length <= 128 ? "" : groups.length <= 1024 ? "dense" : "densest";
  /** @param {Group} group */
  const cell = ({ id, state, load }) => {
    const element = shade(make("div", `cell ${state}`, density ? "" : String(id)), (load?.[0] ?? 0) / peak);
    element.dataset.group = String(id);
    return element;
  };
  /** @param {[number, Group[]]} lane */
  const lane = ([leader, led]) => {
    const rate = led.some((group) => group.load) ? ` ${count(sum(led.map((group) => group.load?.[0] ?? 0)))}/s` : "";
    const cells = make("div", "cells", ...led.map(cell));
    const rows = Math.ceil(Math.sqrt(groups.length / Math.max(lanes.size, 4)) / 2);
    cells.style.setProperty("--columns", String(Math.ceil(led.length / rows)));
    return make("div", "lane", make("h3", "", `Node ${leader}`, make("span", "faint", rate)), cells);
  };
  find("#map").className = `map ${density}`;
  fill("#map", [...lanes].sort(([one], [other]) => one - other).map(lane));
  fill("#peak", [`${count(peak)}/s`]);
  drawDetail();
}

function drawDetail() {
  const groups = latest?.groups ?? [];
  const busiest = groups.reduce((most, group) => ((group.load?.[0] ?? 0) > (most.load?.[0] ?? 0) ? group : most), groups[0]);
  const group = groups.find(({ id }) => id === pointed) ?? busiest;
  if (!group) return fill("#detail", ["No group has been formed yet."]);
  const { id, slots, state, leader, members, learners, load } = group;
  const facts = [`slots ${slots.join("–")}`, GROUP_STATES[state], `leader ${leader}`, `members ${members.join(", ")}`];
  if (learners) facts.push(`learners ${learners.join(", ")}`);
  if (load) facts.push(`${count(load[0])} requests/s`, bytes(load[1]));
  fill("#detail", [`${id === pointed ? "Group" : "Busiest is group"} ${id}: ${facts.join(" · ")}`]);
}

/** @param {Overview} overview */
function drawLists({ moves, failovers, nodes }) {
  /** @param {string} tone @param {string} label @param {string} text */
  const item = (tone, label, text) => make("li", "", make("span", `dot ${tone}`, label), make("span", "", ...withCode(text)));
  /** @param {Node[]} items @param {string} none */
  const orElse = (items, none) => (items.length > 0 ? items : [make("li", "faint", none)]);
  /** @param {string} what @param {Transfer | undefined} it */
  const transfer = (what, it) => (it ? [`${what} from node ${it.from} to node ${it.to}`] : []);
  const reshaping = (moves?.reshaping ?? []).map((it) =>
    "split" in it
      ? item("move", `Group ${it.split.group}`, `splitting into ${it.split.at.length + 1}`)
      : item("move", `Group ${it.merge.first}`, `merging with group ${it.merge.second}`));
  const moving = (moves?.moving ?? []).map(({ group, replica, leader }) =>
    item("move", `Group ${group}`, [...transfer("replica", replica), ...transfer("leader", leader)].join(", ")));
  fill("#moves", orElse([...reshaping, ...moving], moves ? "None in progress" : "No report from the leader of the consistent core"));
  const plan = moves ? [`${moves.planned_count} planned`] : [];
  if (moves?.reconfiguring_count) plan.push(`${moves.reconfiguring_count} changing members`);
  if (moves?.paused) plan.push("automatic moves are paused");
  fill("#plan", [plan.join(" · ")]);
  fill("#failovers", orElse(failovers.map(({ at_ms, kind, text }) => item(FAILOVER_TONES[kind], time(at_ms), text)), "None among the recent events"));
  const stalls = nodes.flatMap(({ id, counters }) => (counters?.stalls ?? []).map((stall) => ({ id, ...stall })));
  const stalled = stalls.toSorted((one, other) => other.at_ms - one.at_ms).map(({ id, at_ms, job, on_cpu_us, off_cpu_us, max_us }) =>
    item(off_cpu_us > on_cpu_us ? "faint" : "warn", time(at_ms),
      `Node ${id}, \`${job}\`: ${duration(on_cpu_us)} on the processor, ${duration(off_cpu_us)} off it · longest ${duration(max_us)}`));
  fill("#stalls", orElse(stalled, "None since the start or LATENCY RESET"));
}

function drawOutage() {
  const others = (latest?.nodes ?? []).some(({ id }) => id !== latest?.node) ? " Every other node has a console too." : "";
  const notice = latest
    ? `Node ${latest.node} has not answered since ${time(answeredAt)}; this is what it showed then. Retrying.${others}`
    : "The node does not answer. Retrying.";
  drawHealth("bad", "Not answering", notice);
}

/** @returns {Promise<Overview | null>} */
async function load() {
  try {
    const response = await fetch("console/overview.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    return response.ok ? await response.json() : null;
  } catch {
    return null;
  }
}

async function poll() {
  const overview = await load();
  // Animation frames stop in a hidden tab, which then costs the cluster nothing.
  setTimeout(() => requestAnimationFrame(poll), POLL_MS);
  document.body.classList.toggle("stale", !overview);
  if (!overview) return drawOutage();
  answeredAt = Date.now();
  record(overview, answeredAt);
  latest = overview;
  find("main").hidden = false;
  for (const draw of [drawSummary, drawCharts, drawNodes, drawLinks, drawMap, drawLists]) draw(overview);
}

find("#map").addEventListener("pointerover", ({ target }) => {
  if (!(target instanceof HTMLElement) || !target.dataset.group) return;
  pointed = Number(target.dataset.group);
  drawDetail();
});
find("#map").addEventListener("pointerleave", ({ pointerType }) => {
  if (pointerType === "mouse") pointed = null;
  drawDetail();
});
addEventListener("resize", () => latest && drawCharts());
poll();
