// Saves which samples are marked as bad, as a CSV file for `nextscale audit --marks`.
"use strict";
(() => {
const boxes = [...document.querySelectorAll("input[type=checkbox]")];
const count = document.getElementById("count");

function show() {
  count.textContent = `${boxes.filter((box) => box.checked).length} of ${boxes.length} are marked as bad`;
}

document.getElementById("save").addEventListener("click", () => {
  const rows = boxes.map((box) => `${box.value},${box.checked ? 1 : 0}\n`);
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob(["sample_id,bad\n", ...rows], { type: "text/csv" }));
  link.download = "marks.csv";
  link.click();
  URL.revokeObjectURL(link.href);
});
document.addEventListener("change", show);
show();
})();
