// Updates a visible page every `data-live` seconds, and keeps the focus, open details, selections and typed text.
const contents = document.getElementById("contents");
const controls = () => [...contents.querySelectorAll("a, button, summary, input")];
// Replacing a button while it is pressed (`:active`) would swallow the click.
const isInUse = () => !getSelection().isCollapsed || contents.querySelector(":active, details[open], input:focus, select:focus, [form]:checked");
const schedule = () => contents.dataset.live && setTimeout(update, contents.dataset.live * 1000);
async function update() {
  if (!document.hidden && !isInUse()) {
    // With JSON in this header, oauth2-proxy answers 401 after the session's end, and starts no login for each poll.
    const headers = {Accept: "text/html, application/json"};
    const response = fetch(location.origin + location.pathname + location.search, {headers, signal: AbortSignal.timeout(20000)});
    const html = await response.then((one) => one.text()).catch(() => "");
    const fresh = new DOMParser().parseFromString(html, "text/html").getElementById("contents");
    const focused = controls().indexOf(document.activeElement);
    document.getElementById("stale").hidden = Boolean(fresh);
    if (fresh && !isInUse()) {
      contents.replaceChildren(...fresh.childNodes);
      contents.dataset.live = fresh.dataset.live ?? "";
      dispatchEvent(new Event("kit-update"));
    }
    controls()[focused]?.focus({preventScroll: true});
  }
  schedule();
}
schedule();
document.getElementById("select-all")?.addEventListener("change", ({target}) => {
  for (const box of contents.querySelectorAll("input[form=selected]")) box.checked = target.checked;
});
// "/" focuses the page's search, or else that of the Tasks page.
const focusSearch = () => document.querySelector("input[type=search]")?.select();
addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.ctrlKey || event.metaKey || event.target.matches("input:not([type=checkbox]), select, textarea")) return;
  event.preventDefault();
  if (document.querySelector("input[type=search]")) focusSearch();
  else location.assign("/tasks#search");
});
if (location.hash === "#search") addEventListener("load", focusSearch);
