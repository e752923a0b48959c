// Keeps a person's work in forms.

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

// -- Enter in the reason confirms. It would otherwise press the form's first button, which may only preview.
document.addEventListener("keydown", (event) => {
  if (event.key !== "Enter" || event.isComposing || !event.target.matches("[name=reason], [name=actor]")) return;
  const button = event.target.form.querySelector(":scope:has(button[name=preview]) button.strong");
  if (!button) return;
  event.preventDefault();
  button.click();
});

// -- A pasted id often has spaces around it. A field that the page filled in keeps its exact name.
document.addEventListener("submit", ({ target }) => {
  for (const field of target.querySelectorAll("input:not([type])")) {
    if (field.value === field.defaultValue) continue;
    field.value = field.name === "where" ? field.value.trim().replace(/\s*=\s*/, "=") : field.value.trim();
  }
}, { capture: true });

// -- A field that takes only its suggestions says so itself.
document.addEventListener("input", ({ target }) => {
  if (!target.matches("[data-listed]")) return;
  const isListed = [...target.list.options].some(({ value }) => value === target.value.trim());
  target.setCustomValidity(isListed ? "" : "There is none of that name. Choose one from the list.");
});

document.querySelector("[data-back]")?.addEventListener("click", () => history.back());

// -- A result that is also on another page takes its address. Back would otherwise send the form again.
const address = document.querySelector("main")?.dataset.address;
if (address) history.replaceState(null, "", address);
