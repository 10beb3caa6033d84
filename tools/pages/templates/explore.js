// Saves labels and overrides. Everything else on the page is a link or a form.
// A tile only changes after the server has stored the change.
"use strict";
(() => {
const grid = document.getElementById("grid");
const status = document.getElementById("status");
const tiles = [...grid.querySelectorAll("figure")];
const editor = document.getElementById("editor");
const BUTTONS = { k: ".keep", d: ".drop", e: ".edit" };
const ANSWERS = { y: true, n: false };
const STOPPED = "explore has stopped. Start it again, and open the new address that it prints";
const NO_LABEL = "this sample has no label to undo. To undo k or d, press that key again";
// Changes are chained, so that each one sees the result of the one before it.
let queue = Promise.resolve();
let numPending = 0;
let numFailed = 0;
let lastAnswer = null; // The tile of the last key if that was y or n, and its earlier label.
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
}

// The value null removes the override, including its caption.
async function saveOverride(tile, value) {
  await request("labels/override", { [tile.dataset.id]: value });
  tile.dataset.keep = value;
  if (value === null) showCaption(tile, "");
}

// Repeating a decision undoes it. A corrected caption stays, and keeps its sample.
function toggleOverride(tile, keep) {
  const undone = tile.dataset.corrected ? true : null;
  return saveOverride(tile, tile.dataset.keep === String(keep) ? undone : keep);
}

function showCaption(tile, corrected) {
  tile.dataset.corrected = corrected ? "1" : "";
  tile.querySelector(".caption").textContent = corrected || tile.dataset.caption;
}

async function editCaption(tile) {
  await queue;
  const field = editor.querySelector("textarea");
  field.value = drafts.get(tile) ?? (await request(`captions/${tile.dataset.id}`)).caption;
  document.getElementById("edited").replaceChildren(tile.querySelector(".frame").cloneNode(true));
  editor.querySelector("[value=remove]").hidden = !tile.dataset.corrected;
  editor.onsubmit = (event) => {
    const caption = field.value;
    if (event.submitter.value === "remove") enqueue(() => saveOverride(tile, null));
    if (event.submitter.value === "save") enqueue(() => saveCaption(tile, caption));
  };
  editor.showModal();
}

async function saveCaption(tile, caption) {
  drafts.set(tile, caption);
  await request(`captions/${tile.dataset.id}`, caption);
  drafts.delete(tile);
  tile.dataset.keep = true;
  showCaption(tile, caption);
}

function isVisible(tile) {
  const { top, bottom } = tile.getBoundingClientRect();
  return bottom > 0 && top < window.innerHeight;
}

// Handles y, n and u. After y or n the focus has moved on, so u takes back that answer.
function label(tile, key) {
  const undone = lastAnswer;
  if (key === "u" && undone) {
    undone.tile.focus();
    enqueue(() => saveLabel([undone.tile], undone.before));
  } else if (key === "u") {
    enqueue(() => {
      if (tile.dataset.label === "null") throw new Error(NO_LABEL);
      return saveLabel([tile], null);
    });
  } else {
    const answer = { tile };
    enqueue(() => {
      answer.before = JSON.parse(tile.dataset.label);
      return saveLabel([tile], ANSWERS[key]);
    });
    return answer;
  }
  return null;
}

grid.addEventListener("click", (event) => {
  lastAnswer = null;
  if (!event.target.matches("button")) return;
  const tile = event.target.closest("figure");
  tile.focus();
  if (event.target.matches(".edit")) editCaption(tile).catch(showError);
  else enqueue(() => toggleOverride(tile, event.target.matches(".keep")));
});
// The browser's Back button returns to this tile.
grid.addEventListener("focusin", (event) => {
  history.replaceState(event.target.closest("figure").id, "");
});
document.addEventListener("keydown", (event) => {
  if (event.target.closest("form") || event.ctrlKey || event.metaKey || event.altKey) return;
  if (!tiles.length || editor.open) return;
  const columns = tiles.filter((tile) => tile.offsetTop === tiles[0].offsetTop).length;
  const steps = { ArrowRight: 1, ArrowLeft: -1, ArrowDown: columns, ArrowUp: -columns, y: 1, n: 1 };
  if (!(event.key in steps || event.key in BUTTONS || "ur".includes(event.key))) return;
  event.preventDefault();

  // No key changes a sample that the user cannot see. It only selects one.
  const tile = document.activeElement.closest("#grid figure");
  if (tile === null || !isVisible(tile)) {
    lastAnswer = null;
    (tiles.find(isVisible) ?? tiles[0]).focus();
    return;
  }
  lastAnswer = "ynu".includes(event.key) ? label(tile, event.key) : null;
  if (event.key === "r") {
    enqueue(() => saveLabel(tiles.filter((other) => other.dataset.label === "null"), false));
  }
  if (event.key in BUTTONS) tile.querySelector(BUTTONS[event.key])?.click();
  if (event.key in steps) tiles[tiles.indexOf(tile) + steps[event.key]]?.focus();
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

const returnsTo = history.state ?? location.hash.slice(1);
if (returnsTo) tiles.find((tile) => tile.id === returnsTo)?.focus();
else tiles[0]?.focus({ preventScroll: true });
})();
