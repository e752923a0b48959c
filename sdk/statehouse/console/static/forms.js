// Keeps a person's work in the forms that change data.

// -- A form is sent once. The browser would show the answer to a second click, which finds the
// change already made and reports a failure.
const sent = new Set();
addEventListener("submit", (event) => {
  const form = event.target;
  if (event.defaultPrevented || form.getAttribute("method") !== "post") return;
  if (sent.has(form)) event.preventDefault();
  sent.add(form);
});
addEventListener("pageshow", () => sent.clear());
globalThis.navigation?.addEventListener("navigateerror", () => sent.clear());  // the person pressed Stop

// -- While a form has input, links open in another tab. Going back would not bring the input back.
document.addEventListener("input", ({ target: { form } }) => {
  if (form?.elements.reason) form.dataset.unsaved = "";
});
document.addEventListener("click", (event) => {
  const link = event.target.closest("a[href]:not([data-close], [data-dialog], [href^='#'])");
  if (!link || event.defaultPrevented || event.metaKey || event.ctrlKey || event.shiftKey) return;
  if (!document.querySelector("form[data-unsaved]")) return;
  event.preventDefault();
  open(link.getAttribute("href"), "_blank", "noopener");
});

// -- A change to what a form selects previews that form at the new address, and so keeps its input.
document.addEventListener("submit", (event) => {
  const selection = event.target;
  const preview = document.querySelector("form[data-unsaved] button[name=preview]");
  if (!selection.matches("[data-selection]") || !preview) return;
  event.preventDefault();
  preview.formAction = `${selection.action}?${new URLSearchParams(new FormData(selection))}`;
  preview.click();
  preview.removeAttribute("formaction");
});
