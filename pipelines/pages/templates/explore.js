// Labels samples with the keyboard. Everything else on the page is a link or a form.
"use strict";
(() => {
const grid = document.getElementById("grid");
const status = document.getElementById("status");
const tiles = [...grid.querySelectorAll("figure")];
const ANSWERS = { y: true, n: false, u: null };
// Requests are chained, so that the last answer for a sample is also saved last.
let saving = Promise.resolve();
let numPending = 0;

// Posts the same answer for all chosen tiles. An error message stays until the page is reloaded.
async function send(chosen, value) {
  try {
    const response = await fetch(`labels/${grid.dataset.name}`, {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify(Object.fromEntries(chosen.map((tile) => [tile.dataset.id, value]))),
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
  numPending += 1;
  if (!status.className) status.textContent = "Saving…";
  saving = saving.then(() => send(chosen, value));
}

document.addEventListener("keydown", (event) => {
  if (event.target.closest("form") || event.ctrlKey || event.metaKey || event.altKey) return;
  if (!tiles.length) return;
  const current = Math.max(0, tiles.indexOf(document.activeElement));
  const columns = tiles.filter((tile) => tile.offsetTop === tiles[0].offsetTop).length;
  const steps = { ArrowRight: 1, ArrowLeft: -1, ArrowDown: columns, ArrowUp: -columns, y: 1, n: 1 };
  if (event.key in ANSWERS) setLabel([tiles[current]], ANSWERS[event.key]);
  if (event.key === "r") setLabel(tiles.filter((tile) => tile.dataset.label === "null"), false);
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
