// Saves labels and overrides. Everything else on the page is a link or a form.
"use strict";
(() => {
const grid = document.getElementById("grid");
const status = document.getElementById("status");
const tiles = [...grid.querySelectorAll("figure")];
const editor = document.getElementById("editor");
const BUTTONS = { k: ".keep", d: ".drop", e: ".edit" };
const ANSWERS = { y: true, n: false, u: null };
// Requests are chained, so that the last answer for a sample is also saved last.
let saving = Promise.resolve();
let numPending = 0;

// Posts a change. An error message stays until the page is reloaded.
async function send(path, body) {
  try {
    const response = await fetch(path, {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify(body),
    });
    if (!response.ok) throw new Error((await response.json()).error);
    numPending -= 1;
    if (numPending === 0 && !status.className) status.textContent = "Saved.";
  } catch (error) {
    numPending -= 1;
    status.className = "note";
    status.textContent = `Not saved: ${error.message}. Load the page again.`;
  }
}

// Shows an answer at once, and queues it for saving. The value null removes the label.
function setLabel(chosen, value) {
  for (const tile of chosen) tile.dataset.label = value;
  const answers = Object.fromEntries(chosen.map((tile) => [tile.dataset.id, value]));
  save(`labels/${grid.dataset.name}`, answers);
}

// Keeps or drops a sample. Repeating the decision removes the override, including its caption.
function toggleOverride(tile, keep) {
  const value = tile.dataset.keep === String(keep) ? null : keep;
  tile.dataset.keep = value;
  if (value === null) showCaption(tile, "");
  save("labels/override", { [tile.dataset.id]: value });
}

function showCaption(tile, corrected) {
  tile.querySelector(".caption").textContent = corrected || tile.dataset.caption;
}

async function editCaption(tile) {
  await saving;
  const response = await fetch(`captions/${tile.dataset.id}`);
  const field = editor.querySelector("textarea");
  field.value = (await response.json()).caption;
  document.getElementById("edited").replaceChildren(tile.querySelector(".frame").cloneNode(true));
  editor.onsubmit = (event) => {
    if (event.submitter.value !== "save") return;
    tile.dataset.keep = true;
    showCaption(tile, field.value);
    save(`captions/${tile.dataset.id}`, field.value);
  };
  editor.showModal();
}

function save(path, body) {
  numPending += 1;
  if (!status.className) status.textContent = "Saving…";
  saving = saving.then(() => send(path, body));
}

grid.addEventListener("click", (event) => {
  if (!event.target.matches("button")) return;
  const tile = event.target.closest("figure");
  tile.focus();
  if (event.target.matches(".edit")) editCaption(tile);
  else toggleOverride(tile, event.target.matches(".keep"));
});
document.addEventListener("keydown", (event) => {
  if (event.target.closest("form") || event.ctrlKey || event.metaKey || event.altKey) return;
  if (!tiles.length || editor.open) return;
  const current = Math.max(0, tiles.indexOf(document.activeElement));
  const columns = tiles.filter((tile) => tile.offsetTop === tiles[0].offsetTop).length;
  const steps = { ArrowRight: 1, ArrowLeft: -1, ArrowDown: columns, ArrowUp: -columns, y: 1, n: 1 };
  if (event.key in ANSWERS) setLabel([tiles[current]], ANSWERS[event.key]);
  if (event.key === "r") setLabel(tiles.filter((tile) => tile.dataset.label === "null"), false);
  if (event.key in BUTTONS) {
    event.preventDefault();
    tiles[current].querySelector(BUTTONS[event.key])?.click();
  }
  if (event.key in steps) {
    event.preventDefault();
    tiles[current + steps[event.key]]?.focus();
  }
});
window.addEventListener("beforeunload", (event) => {
  if (numPending > 0) event.preventDefault();
});
document.getElementById("copy")?.addEventListener("click", async () => {
  await navigator.clipboard.writeText(document.getElementById("rule").textContent);
  status.textContent = "Copied.";
});
tiles[0]?.focus({ preventScroll: true });
})();
