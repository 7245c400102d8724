// Updates a visible page every 5 s, and keeps the keyboard's focus, open details and selected text.
const contents = document.getElementById("contents");
const controls = () => [...contents.querySelectorAll("a, button, summary, input")];
async function update() {
  if (!document.hidden && getSelection().isCollapsed && !contents.querySelector("details[open]")) {
    const response = fetch(location.origin + location.pathname + location.search, {signal: AbortSignal.timeout(20000)});
    const html = await response.then((one) => one.text()).catch(() => "");
    const fresh = new DOMParser().parseFromString(html, "text/html").getElementById("contents");
    const focused = controls().indexOf(document.activeElement);
    document.getElementById("stale").hidden = Boolean(fresh);
    if (fresh) contents.replaceChildren(...fresh.childNodes);
    controls()[focused]?.focus({preventScroll: true});
  }
  setTimeout(update, 5000);
}
if ("live" in contents.dataset) setTimeout(update, 5000);
