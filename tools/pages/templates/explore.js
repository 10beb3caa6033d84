// Saves labels and overrides. Everything else on the page is a link or a form.
// A tile only changes after the server has stored the change.
"use strict";
(() => {
const grid = document.getElementById("grid");
const status = document.getElementById("status");
const tiles = [...grid.querySelectorAll("figure")];
const editor = document.getElementById("editor");
const next = document.getElementById("next");
const CLICKS = { k: ".keep", d: ".drop", e: ".edit", s: ".similar", Enter: ".history" };
const ANSWERS = { y: true, n: false };
const STOPPED = "explore has stopped. Start it again, and open the new address that it prints";
const NO_LABEL = "this page has no change to undo, and this sample has no label";
const MIN_VISIBLE = 0.9; // A key only changes a sample if this fraction of its image is visible.
// Changes are chained, so that each one sees the result of the one before it.
let queue = Promise.resolve();
let numPending = 0;
let numFailed = 0;
const undoSteps = []; // Each saved change has its tile, and a function that takes it back.
const drafts = new Map(); // The captions that could not be saved, by tile.

// Sends a request, and returns its JSON. A request with a body is a change.
async function request(path, body) {
  const headers = { "Content-Type": "application/json" };
  const options = body === undefined ? {} : { method: "POST", headers, body: JSON.stringify(body) };
  const response = await fetch(path, options).catch(() => null);
  if (response === null || response.status === 403) throw new Error(STOPPED);
  const values = await response.json().catch(() => ({ error: response.statusText }));
  if (!response.ok) throw new Error(values.error);
  return values;
}

// Queues a change. An error stays visible until a change that the user makes after it is saved.
function enqueue(change) {
  if (numPending === 0) numFailed = 0;
  numPending += 1;
  if (!numFailed) showStatus("Saving…");
  queue = queue.then(change).catch(showError).then(() => {
    numPending -= 1;
    if (numPending === 0 && !numFailed) showStatus("Saved.");
  });
}

function showStatus(text, className = "") {
  status.textContent = text;
  status.className = className;
}

function showError(error) {
  numFailed += 1;
  showStatus(`Not saved: ${error.message}.`, "failed");
}

// The value null removes the label.
async function saveLabel(chosen, value) {
  const answers = Object.fromEntries(chosen.map((tile) => [tile.dataset.id, value]));
  await request(`labels/${grid.dataset.name}`, answers);
  for (const tile of chosen) tile.dataset.label = value;
  moveNextPage();
}

// With "only unlabelled", the samples that have got a label no longer precede the next page.
function moveNextPage() {
  const parameters = new URLSearchParams(location.search);
  if (!next || !parameters.get("unlabelled")) return;
  parameters.set("start", Number(parameters.get("start")) + tiles.filter(isUnlabelled).length);
  next.search = parameters;
}

function isUnlabelled(tile) {
  return tile.dataset.label === "null";
}

// All chosen tiles must have the same label so far. Undoing the change returns to `tile`.
async function changeLabel(tile, chosen, value) {
  if (!chosen.length) return;
  const before = JSON.parse(chosen[0].dataset.label);
  await saveLabel(chosen, value);
  undoSteps.push({ tile, restore: () => saveLabel(chosen, before) });
}

// The value null removes the override, including its caption.
async function saveOverride(tile, value) {
  await request("labels/override", { [tile.dataset.id]: value });
  showOverride(tile, value, value === null ? "" : tile.dataset.corrected);
}

async function saveCaption(tile, caption) {
  await request(`captions/${tile.dataset.id}`, caption);
  showOverride(tile, true, caption.trim());
}

// Runs `save`, and remembers the override and the caption that it replaces.
async function changeOverride(tile, save) {
  const keep = JSON.parse(tile.dataset.keep);
  const corrected = tile.dataset.corrected;
  await save();
  const restore = async () => {
    if (tile.dataset.corrected !== corrected) {
      await (corrected ? saveCaption(tile, corrected) : saveOverride(tile, null));
    }
    await saveOverride(tile, keep);
  };
  undoSteps.push({ tile, restore });
}

// Repeating a decision removes it. A corrected caption stays, and keeps its sample.
function toggleOverride(tile, keep) {
  const removed = tile.dataset.corrected ? true : null;
  return saveOverride(tile, tile.dataset.keep === String(keep) ? removed : keep);
}

function showOverride(tile, keep, corrected) {
  tile.dataset.keep = keep;
  tile.dataset.corrected = corrected;
  tile.querySelector(".caption").textContent = corrected || tile.dataset.caption;
  tile.title = corrected || tile.dataset.caption;
  markPending(tile);
}

// Marks a tile whose override differs from the one that the last run has applied.
function markPending(tile) {
  const [keep, corrected] = JSON.parse(tile.dataset.applied);
  const isApplied = tile.dataset.keep === String(keep) && tile.dataset.corrected === (corrected ?? "");
  tile.querySelector(".pending")?.toggleAttribute("hidden", isApplied);
}

async function editCaption(tile) {
  await queue;
  const field = editor.querySelector("textarea");
  field.value = drafts.get(tile) ?? (await request(`captions/${tile.dataset.id}`)).caption;
  // The draft is now in the editor, so Cancel and Escape discard it.
  drafts.delete(tile);
  document.getElementById("edited").replaceChildren(tile.querySelector(".frame").cloneNode(true));
  editor.querySelector("[value=remove]").hidden = !tile.dataset.corrected;
  editor.onsubmit = (event) => {
    const caption = field.value;
    if (event.submitter.value === "remove") {
      enqueue(() => changeOverride(tile, () => saveOverride(tile, null)));
    } else if (event.submitter.value === "save") {
      enqueue(async () => {
        drafts.set(tile, caption);
        await changeOverride(tile, () => saveCaption(tile, caption));
        drafts.delete(tile);
      });
    }
  };
  editor.showModal();
}

// Takes back the last change on this page. Without one, it removes the label of the visible `tile`.
async function undo(tile) {
  const step = undoSteps.at(-1);
  if (step) {
    select(step.tile);
    await step.restore();
    undoSteps.pop();
  } else if (tile && !isUnlabelled(tile)) {
    await saveLabel([tile], null);
  } else {
    throw new Error(NO_LABEL);
  }
}

// Returns the fraction of a tile's image that is within the window.
function visibleFraction(tile) {
  const { top, bottom, height } = tile.querySelector(".frame").getBoundingClientRect();
  const visibleHeight = Math.min(bottom, window.innerHeight) - Math.max(top, 0);
  return visibleHeight / Math.min(height, window.innerHeight);
}

function isVisible(tile) {
  return visibleFraction(tile) >= MIN_VISIBLE;
}

// `focus` alone does not scroll to a tile of which an edge is visible.
function select(tile) {
  tile?.focus({ preventScroll: true });
  tile?.scrollIntoView({ block: "nearest" });
}

grid.addEventListener("click", (event) => {
  if (!event.target.matches("button")) return;
  const tile = event.target.closest("figure");
  tile.focus();
  if (event.target.matches(".edit")) editCaption(tile).catch(showError);
  else enqueue(() => changeOverride(tile, () => toggleOverride(tile, event.target.matches(".keep"))));
});
// The browser's Back button returns to this tile.
grid.addEventListener("focusin", (event) => {
  history.replaceState(event.target.closest("figure").id, "");
});
document.addEventListener("keydown", (event) => {
  const { key } = event;
  if (event.target.closest("form") || event.ctrlKey || event.metaKey || event.altKey) return;
  if (!tiles.length || editor.open || (key === "Enter" && !event.target.matches("figure"))) return;
  const columns = tiles.filter((tile) => tile.offsetTop === tiles[0].offsetTop).length;
  const steps = { ArrowRight: 1, ArrowLeft: -1, ArrowDown: columns, ArrowUp: -columns, y: 1, n: 1 };
  if (!(key in steps || key in CLICKS || key === "u" || key === "r")) return;
  event.preventDefault();

  const tile = document.activeElement.closest("#grid figure");
  const isSeen = tile !== null && isVisible(tile);
  if (key === "u") {
    enqueue(() => undo(isSeen ? tile : null));
    return;
  }
  // No key changes a sample that the user cannot see. It only selects one.
  if (!isSeen) {
    const isPartlyVisible = tile !== null && visibleFraction(tile) > 0;
    select(isPartlyVisible ? tile : (tiles.find(isVisible) ?? tiles[0]));
    return;
  }
  if (key in ANSWERS) enqueue(() => changeLabel(tile, [tile], ANSWERS[key]));
  if (key === "r") enqueue(() => changeLabel(tile, tiles.filter(isUnlabelled), false));
  if (key in CLICKS) tile.querySelector(CLICKS[key])?.click();
  if (key in steps) select(tiles[tiles.indexOf(tile) + steps[key]]);
});
// The address of the next page depends on the labels that are still being saved.
next?.addEventListener("click", (event) => {
  if (numPending === 0) return;
  event.preventDefault();
  queue.then(() => numFailed || next.click());
});
window.addEventListener("beforeunload", (event) => {
  if (numPending > 0 || drafts.size > 0) event.preventDefault();
});
for (const button of document.querySelectorAll(".copy")) {
  button.addEventListener("click", async () => {
    await navigator.clipboard.writeText(button.nextElementSibling.textContent);
    showStatus("Copied.");
  });
}

tiles.forEach(markPending);
const returnsTo = history.state ?? location.hash.slice(1);
if (returnsTo) select(tiles.find((tile) => tile.id === returnsTo));
else tiles[0]?.focus({ preventScroll: true });
})();
