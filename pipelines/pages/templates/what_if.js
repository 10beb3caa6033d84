// Applies rules to the samples in the page's data, as pipelines/decisions/decide.py does in SQL, and
// draws the result. The data's texts are only inserted as text, never as HTML.
"use strict";
(() => {
const data = JSON.parse(document.getElementById("data").textContent);
const WIDTH = 1000; // of a plot, and steps of a slider
const HEIGHT = 110;
const BINS = 64;
const MAX_EDGE = 6; // previews on each side of a threshold
const NO_TOPIC = 255;

const bytes = (base64) => Uint8Array.from(atob(base64), (character) => character.charCodeAt(0));
const columns = data.columns.map(({ values, missing }) => ({
  values: new Float64Array(bytes(values).buffer),
  missing: bytes(missing),
}));
const failed = bytes(data.failed);
const topicCodes = bytes(data.topic_codes);
const { rules, num_rows: numRows, total } = data;

// One control per threshold or share.
const controls = rules.flatMap((rule) => rule.terms.flatMap((term) => term.sides.map((side) => ({ rule, term, side }))));
const decided = () => ({ texts: new Map(controls.map(({ side }) => [side.id, side.text])), off: new Set() });
let state = decided();

// ---- rules

function limitOf(term, side, text) {
  if (text === side.text) return side.at;
  return term.is_float32 ? Math.fround(Number(text)) : Number(text);
}

function meets(value, side, limit) {
  return (side.above ? value > limit : value < limit) || (side.inclusive && value === limit);
}

// Returns a function of a row: true, false, or null if a value is missing and no condition is false.
function conditionTest(rule, texts) {
  const terms = rule.terms.map((term) => ({
    ...columns[term.column],
    sides: term.sides.map((side) => [side, limitOf(term, side, texts.get(side.id))]),
  }));
  return (row) => {
    let isKnown = true;
    for (const { values, missing, sides } of terms) {
      if (missing[row]) isKnown = false;
      else if (sides.length ? !sides.every(([side, limit]) => meets(values[row], side, limit)) : !values[row]) return false;
    }
    return isKnown || null;
  };
}

// Rows are sorted by id, which breaks ties.
function quantileTest(rule, texts, rows, result) {
  const [{ column, sides: [side] }] = rule.terms;
  const { values, missing } = columns[column];
  const ranked = rows.filter((row) => !missing[row]).sort((a, b) => values[b] - values[a] || a - b);
  // 0.07 * 100 is 7.000000000000001.
  const count = Math.ceil(Number((Number(texts.get(side.id)) * ranked.length).toPrecision(12)));
  const kept = ranked.slice(0, Math.max(1, count));
  result.cut = kept.length ? values[kept.at(-1)] : null;
  const isKept = new Set(kept);
  return (row) => (missing[row] ? null : isKept.has(row));
}

function applyRules({ texts, off }) {
  const firstFailed = new Int16Array(numRows).fill(rules.length); // number of the rule; -1: no scores
  let rows = [];
  for (let row = 0; row < numRows; row++) if (failed[row]) firstFailed[row] = -1; else rows.push(row);
  const results = rules.map((rule, number) => {
    const result = { arrived: rows.length, rejected: 0, missing: 0, cut: null };
    if (off.has(rule.name)) return result;
    const test = rule.is_top ? quantileTest(rule, texts, rows, result) : conditionTest(rule, texts);
    rows = rows.filter((row) => {
      const passes = test(row);
      if (passes) return true;
      firstFailed[row] = number;
      if (passes === null) result.missing++; else result.rejected++;
      return false;
    });
    return result;
  });
  const topics = new Array(data.topics.length + 1).fill(0); // the last one: all others
  for (const row of rows) if (topicCodes[row] !== NO_TOPIC) topics[Math.min(topicCodes[row], data.topics.length)]++;
  return { firstFailed, results, topics, passed: rows.length };
}
const before = applyRules(state);

// ---- numbers

const isSample = numRows < total;
const scale = numRows ? total / numRows : 1;
const whole = (count) => Math.round(count).toLocaleString("en-US");
const percent = (share) => (100 * share).toFixed(1) + "%";
const estimate = (count) => whole(count * scale);
const short = (value) => Number(value.toPrecision(4)).toLocaleString("en-US", { maximumSignificantDigits: 4 });
const plain = (value) => value.toLocaleString("en-US", { useGrouping: false, maximumSignificantDigits: 15 });

function change(now, then) {
  const difference = Math.round(now * scale) - Math.round(then * scale);
  return (difference < 0 ? "−" : "+") + whole(Math.abs(difference));
}

// ---- axes

const SHARE_AXIS = { low: 0, high: 1, logarithmic: false };

function positionOf({ low, high, logarithmic }, value) {
  const share = logarithmic ? Math.log(Math.max(value, low) / low) / Math.log(high / low) : (value - low) / (high - low);
  return Math.min(1, Math.max(0, share));
}

// Returns the value at a position as text, rounded to the precision of the slider.
function textAt({ low, high, logarithmic }, position, isWhole) {
  const value = logarithmic ? low * (high / low) ** position : low + position * (high - low);
  if (isWhole) return plain(Math.round(value));
  if (logarithmic) return plain(Number(value.toPrecision(3)));
  return plain(Number(value.toFixed(Math.min(20, Math.max(0, -Math.floor(Math.log10((high - low) / 200)))))));
}

// ---- the page

const byId = (id) => document.getElementById(id);

function add(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(name, value);
    else if (name === "text") element.textContent = value;
    else if (name === "style") Object.assign(element.style, value); // the page's policy forbids the attribute
    else element.setAttribute(name, value);
  }
  element.append(...children);
  return element;
}
const make = (tag, attributes = {}, ...children) => add(document.createElement(tag), attributes, children);
const draw = (tag, attributes, ...children) => add(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

function conditionOf(rule) {
  const texts = (term) => term.sides.map((side) => state.texts.get(side.id));
  if (rule.is_top) return `top ${texts(rule.terms[0])} by ${rule.terms[0].expression}`;
  if (controls.every((c) => c.rule !== rule || state.texts.get(c.side.id) === c.side.text)) return rule.keep;
  return rule.terms.map((term) => {
    const [side] = term.sides, [low, high] = texts(term);
    if (!side) return term.text;
    if (high !== undefined) return `${term.expression} BETWEEN ${low} AND ${high}`;
    return `${term.expression} ${side.above ? ">" : "<"}${side.inclusive ? "=" : ""} ${low}`;
  }).join(" AND ");
}

function isValid({ rule }, text) {
  const value = Number(text);
  return text !== "" && Number.isFinite(value) && (!rule.is_top || (value > 0 && value <= 1));
}

function makeControl(control, plot) {
  const { rule, term, side } = control;
  const relation = rule.is_top ? "share kept"
    : side.above ? (side.inclusive ? "at least" : "more than") : (side.inclusive ? "at most" : "less than");
  const label = { "aria-label": `${rule.name}: ${term.expression}, ${relation}` };
  const set = (text) => { state.texts.set(side.id, text); plot.active = control; update(); };
  control.axis = rule.is_top ? SHARE_AXIS : term.axis;
  control.slider = make("input", { type: "range", min: rule.is_top ? 1 : 0, max: WIDTH, step: 1, ...label,
    input: () => set(textAt(control.axis, control.slider.value / WIDTH, term.is_whole)) });
  control.field = make("input", { type: "number", step: "any", ...(rule.is_top ? { min: 0, max: 1 } : {}), ...label,
    input: () => { if (isValid(control, control.field.value)) set(plain(Number(control.field.value))); },
    change: () => { if (!isValid(control, control.field.value)) update(); } });
  control.reset = make("button", { type: "button", text: `Reset to ${side.text}`, click: () => set(side.text) });
  return make("div", { class: "control" }, control.slider, make("div", { class: "setting" },
    make("span", { class: "data", text: term.expression }), make("span", { class: "soft", text: relation }),
    control.field, control.reset));
}

function makePlot(rule, number, term) {
  const plot = { rule, number, term, controls: controls.filter((c) => c.term === term) };
  plot.active = plot.controls[0];
  plot.svg = draw("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img",
    "aria-label": `distribution of ${term.expression}` });
  plot.edge = make("div", { class: "edge" });
  const ticks = term.axis.ticks.map(([position, text]) => make("span", {
    class: position < 0.03 ? "first" : position > 0.97 ? "last" : "", text, style: { left: percent(position) } }));
  plot.elements = [
    make("div", { class: "plot" }, plot.svg, make("div", { class: "ticks", "aria-hidden": "true" }, ...ticks)),
    ...plot.controls.map((control) => makeControl(control, plot)),
    plot.edge,
  ];
  return plot;
}

const cards = rules.map((rule, number) => {
  const box = make("input", { type: "checkbox", "aria-label": `use rule ${rule.name}`, change: () => {
    if (box.checked) state.off.delete(rule.name); else state.off.add(rule.name);
    update();
  } });
  const counts = make("span", { class: "soft small number" });
  const condition = make("code", { class: "data soft" });
  const plots = rule.terms.filter((term) => term.sides.length).map((term) => makePlot(rule, number, term));
  const card = make("section", { class: "card" },
    make("div", { class: "head" }, make("h3", { class: "data", text: rule.name }), make("label", {}, counts, box, "use")),
    condition, ...plots.flatMap((plot) => plot.elements));
  byId("cards").append(card);
  return { rule, number, box, counts, condition, card, plots };
});
if (!rules.length) byId("cards").append(make("p", { text: "The recipe has no rules, so every sample is kept." }));

// The limits of a plot as [control, limit].
function limitsOf({ rule, number, term, controls }, outcome, texts) {
  if (!rule.is_top) return controls.map((c) => [c, limitOf(term, c.side, texts.get(c.side.id))]);
  const { cut } = outcome.results[number];
  return cut === null ? [] : [[controls[0], cut]];
}

function hasValue({ number, term }, outcome, row) {
  const { values, missing } = columns[term.column];
  return outcome.firstFailed[row] >= number && !missing[row] && Number.isFinite(values[row]);
}

function drawPlot(plot, outcome) {
  const { number, term, svg } = plot, { axis } = term;
  const passed = new Array(BINS).fill(0), rejected = new Array(BINS).fill(0);
  for (let row = 0; row < numRows; row++) {
    if (!hasValue(plot, outcome, row)) continue;
    const bin = Math.min(BINS - 1, Math.floor(positionOf(axis, columns[term.column].values[row]) * BINS));
    if (outcome.firstFailed[row] > number) passed[bin]++; else rejected[bin]++;
  }
  const highest = Math.max(1, ...passed.map((count, bin) => count + rejected[bin]));
  const limits = limitsOf(plot, outcome, state.texts).map(([c, limit]) => [c, WIDTH * positionOf(axis, limit)]);
  const line = (name, x) => draw("line", { class: name, x1: x, x2: x, y1: -6, y2: HEIGHT });
  svg.replaceChildren(
    ...limits.map(([{ side }, x]) => draw("rect", { class: "out", x: side.above ? 0 : x, y: 0, width: side.above ? x : WIDTH - x, height: HEIGHT })),
    ...passed.flatMap((count, bin) => {
      const low = (106 * count) / highest, high = (106 * rejected[bin]) / highest;
      const bar = { x: (bin * WIDTH) / BINS, width: WIDTH / BINS - 1.5 };
      return [draw("rect", { class: "passed", ...bar, y: HEIGHT - low, height: low }),
        draw("rect", { class: "failed", ...bar, y: HEIGHT - low - high, height: high })];
    }),
    draw("line", { class: "base", x1: 0, x2: WIDTH, y1: HEIGHT, y2: HEIGHT }),
    ...limitsOf(plot, before, decided().texts).map(([, limit]) => line("was", WIDTH * positionOf(axis, limit))),
    ...limits.map(([, x]) => line("cut", x)));
}

// Shows the samples next to the threshold that was moved last. Samples that fail another condition
// of the same rule are left out.
function drawEdge(plot, outcome) {
  plot.edge.replaceChildren();
  const active = limitsOf(plot, outcome, state.texts).find(([control]) => control === plot.active);
  if (!active || state.off.has(plot.rule.name)) return;
  const [{ side }, limit] = active;
  const kept = [], rejected = [];
  for (const preview of data.previews) {
    if (!hasValue(plot, outcome, preview.row)) continue;
    const value = columns[plot.term.column].values[preview.row];
    const shown = { preview, value, distance: Math.abs(value - limit) };
    if (outcome.firstFailed[preview.row] > plot.number) kept.push(shown);
    else if (plot.rule.is_top || !meets(value, side, limit)) rejected.push(shown);
  }
  for (const [word, list] of [["pass", kept], ["fail", rejected]]) {
    if (!list.length) continue;
    list.sort((a, b) => a.distance - b.distance || a.preview.row - b.preview.row);
    plot.edge.append(make("h4", { text: `Nearest to ${short(limit)}: ${word}` }),
      make("div", { class: "sheet" }, ...list.slice(0, MAX_EDGE).map(({ preview, value }) => figure(preview, value))));
  }
}

function figure({ key, caption, credit, uri, excerpt, problem, is_pair }, value) {
  const content = uri ? make("img", { src: uri, alt: caption || key })
    : make("span", { class: excerpt ? "excerpt data" : "soft data", text: excerpt || problem });
  return make("figure", { class: is_pair ? "wide" : "", title: [key, caption, credit].filter(Boolean).join("\n") },
    make("div", { class: "frame" }, content),
    make("figcaption", {}, make("b", { class: "value", text: short(value) }), make("span", { class: "key data", text: key }),
      ...(is_pair ? [make("span", { class: "caption data", text: caption })] : []),
      make("span", { class: "credit data", text: credit })));
}

// A bar from `start` for `count` rows, with a mark where it would end under the recipe's rules.
function track(start, count, mark, most) {
  const share = (n) => percent(n / Math.max(most, 1));
  const bar = count ? [make("i", { style: { left: share(start), width: share(count) } })] : [];
  return make("span", { class: "track" }, ...bar, make("b", { style: { left: `calc(${share(mark)} - 1px)` } }));
}

function drawFunnel(outcome) {
  const steps = [["whole", "seen", "", numRows, numRows]];
  const numFailed = failed.reduce((sum, value) => sum + value, 0);
  if (numFailed) steps.push(["failed", "failed", "", numFailed, numFailed]);
  rules.forEach(({ name }, number) => {
    const now = outcome.results[number], then = before.results[number];
    steps.push(["rejected", "rejected", name, now.rejected, then.rejected]);
    if (now.missing || then.missing) steps.push(["rejected", "rejected", `${name}:missing`, now.missing, then.missing]);
  });
  steps.push(["whole", "pass all rules", "", outcome.passed, before.passed]);
  let left = numRows;
  byId("steps").replaceChildren(...steps.map(([kind, word, name, now, then]) => {
    if (kind !== "whole") left -= now;
    const start = kind === "whole" ? 0 : left;
    const label = name ? [make("span", { class: "word", text: `${word} ` }), name] : [word];
    return make("div", { class: `step ${kind}`, "data-step": name ? `${word} ${name}` : word, "data-count": now },
      make("span", { class: "name data" }, ...label), track(start, now, start + then, numRows),
      make("span", { class: "number", text: estimate(now) }),
      make("span", { class: "number soft", text: now === then ? "" : change(now, then) }));
  }));
}

function drawTopics(outcome) {
  const rows = [...data.topics, "all others"].map((name, i) => [name, outcome.topics[i], before.topics[i]]).filter(([, now, then]) => now || then);
  const most = Math.max(1, ...rows.flatMap(([, now, then]) => [now, then]));
  byId("topic-section").hidden = !rows.length;
  byId("mix").replaceChildren(...rows.map(([name, now, then]) => make("tr", { "data-topic": name, "data-count": now },
    make("td", { class: "data", text: name }), make("td", { class: "bar" }, track(0, now, then, most)),
    ...[estimate(now), estimate(then), now === then ? "" : change(now, then), percent(now / Math.max(outcome.passed, 1))].map(
      (text) => make("td", { class: "number soft", text })))));
}

function drawTexts(changed) {
  const quoted = (text) => "'" + text.replaceAll("'", "'\\''") + "'";
  const options = changed.map((rule) => `  --what-if ${quoted(`${rule.name}: ${state.off.has(rule.name) ? "" : conditionOf(rule)}`.trim())}`);
  byId("command").textContent = ["nextscale stats RECIPE", ...options].join(" \\\n");
  const entries = rules.filter((rule) => !state.off.has(rule.name)).map((rule) => {
    const [{ expression, sides }] = rule.terms;
    const condition = rule.is_top
      ? `top: ${state.texts.get(sides[0].id)}, by: ${JSON.stringify(expression)}` : `keep: ${JSON.stringify(conditionOf(rule))}`;
    return `    - {name: ${JSON.stringify(rule.name)}, ${condition}}`;
  });
  byId("yaml").textContent = ["decide:", entries.length ? "  rules:" : "  rules: []", ...entries].join("\n");
}

function update() {
  const outcome = applyRules(state);
  const moved = controls.filter(({ side }) => state.texts.get(side.id) !== side.text);
  const changed = rules.filter((rule) => state.off.has(rule.name) || moved.some((control) => control.rule === rule));
  byId("kept").textContent = isSample ? `≈ ${estimate(outcome.passed)}` : whole(outcome.passed);
  byId("share").textContent = `${percent(outcome.passed / Math.max(numRows, 1))} of ${whole(total)}`;
  byId("difference").textContent = changed.length ? `${change(outcome.passed, before.passed)} from ${estimate(before.passed)}` : "as in the recipe";
  byId("reset").disabled = !changed.length;
  for (const { rule, number, box, counts, condition, card, plots } of cards) {
    const { arrived, rejected, missing } = outcome.results[number];
    box.checked = !state.off.has(rule.name);
    card.classList.toggle("off", !box.checked);
    counts.textContent = `${estimate(arrived)} checked, ${estimate(rejected + missing)} fail` + (missing ? `, ${estimate(missing)} of them without a value` : "");
    condition.textContent = conditionOf(rule);
    for (const plot of plots) { drawPlot(plot, outcome); drawEdge(plot, outcome); }
  }
  for (const { side, axis, slider, field, reset } of controls) {
    const text = state.texts.get(side.id);
    if (document.activeElement !== field) field.value = text;
    slider.value = Math.round(WIDTH * positionOf(axis, Number(text)));
    slider.setAttribute("aria-valuetext", text);
    reset.hidden = text === side.text;
  }
  drawFunnel(outcome);
  drawTopics(outcome);
  drawTexts(changed);
  const settings = [...moved.map(({ side }) => [side.id, state.texts.get(side.id)]), ...[...state.off].map((name) => [name, "off"])];
  const hash = settings.map((pair) => pair.map(encodeURIComponent).join("=")).join("&");
  if (hash !== location.hash.slice(1)) history.replaceState(null, "", hash ? "#" + hash : location.pathname);
}

// Reads #blurred=0.4&small=off. Returns null for a hash without settings, such as #topics.
function readHash() {
  const fresh = decided();
  let hasSettings = !location.hash;
  for (const pair of location.hash.slice(1).split("&")) {
    const [id, text] = pair.split("=").map((part) => { try { return decodeURIComponent(part); } catch { return ""; } });
    const control = controls.find(({ side }) => side.id === id);
    if (text === "off" && rules.some((rule) => rule.name === id)) fresh.off.add(id);
    else if (control && text !== undefined && isValid(control, text)) fresh.texts.set(id, plain(Number(text)));
    else continue;
    hasSettings = true;
  }
  return hasSettings ? fresh : null;
}

byId("reset").addEventListener("click", () => { state = decided(); update(); });
window.addEventListener("hashchange", () => { const fresh = readHash(); if (fresh) { state = fresh; update(); } });
for (const button of document.querySelectorAll("[data-copies]")) {
  button.addEventListener("click", async () => {
    await navigator.clipboard.writeText(byId(button.dataset.copies).textContent);
    button.textContent = "Copied";
    setTimeout(() => { button.textContent = "Copy"; }, 1500);
  });
}
if (isSample) {
  byId("sampled").hidden = false;
  byId("sampled").textContent = `Counts are estimated from ${whole(numRows)} of ${whole(total)} samples.`;
}
state = readHash() || state;
update();
})();
