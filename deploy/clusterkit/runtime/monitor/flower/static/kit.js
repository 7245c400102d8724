// Shows each <time> in the browser's zone if the reader has chosen that. The choice holds for every page.
const localTime = document.getElementById("local-time");
const timeZone = () => localTime.checked ? undefined : "UTC";
function showTimes() {
  const format = new Intl.DateTimeFormat("sv", {dateStyle: "short", timeStyle: "long"}); // Swedish dates are ISO 8601
  for (const time of document.querySelectorAll("time[datetime]")) {
    time.dataset.served ??= time.textContent;
    time.textContent = localTime.checked ? format.format(new Date(time.dateTime)) : time.dataset.served;
  }
}
localTime.checked = localStorage.localTime === "true";
localTime.parentNode.hidden = false;
localTime.addEventListener("change", () => {
  localStorage.localTime = localTime.checked;
  dispatchEvent(new Event("kit-update"));
});
addEventListener("kit-update", showTimes);
showTimes();
// Updates a visible page every `data-live` seconds, and keeps the focus, open details, selections and typed text.
const contents = document.getElementById("contents");
const controls = () => [...contents.querySelectorAll("a, button, summary, input")];
const boxes = () => [...contents.querySelectorAll("input[form=selected]")];
const isEdited = (field) => field.options ? !field.selectedOptions[0]?.defaultSelected && field.selectedIndex > 0
  : field.type === "checkbox" ? field.checked !== field.defaultChecked : field.value !== field.defaultValue;
// Replacing a button while it is pressed (`:active`) would swallow the click.
const isInUse = () => !getSelection().isCollapsed
  || contents.querySelector(":active, details[open], input:focus:not([type=checkbox]), select:focus")
  || [...contents.querySelectorAll("[role=search] :is(input, select)")].some(isEdited);
// A page that is slow to load waits longer, so that it cannot keep Flower busy.
const schedule = (took = 0) => contents.dataset.live && setTimeout(update, Math.max(contents.dataset.live * 1000, 5 * took));
// A selected row that has left the page stays at the end of its table.
function reselect(selected) {
  for (const old of selected) {
    const box = boxes().find((box) => box.value === old.value && box.name === old.name);
    const isListed = contents.querySelector(`.kit-tasks a[href="${old.closest("tr").querySelector("a").getAttribute("href")}"]`);
    if (box) box.checked = true;
    else if (!isListed && document.getElementById("selected")) contents.querySelector(".kit-tasks tbody").append(old.closest("tr"));
  }
}
async function update() {
  const started = performance.now();
  if (!document.hidden && !isInUse()) {
    // With JSON in this header, oauth2-proxy answers 401 after the session's end, and starts no login for each poll.
    const headers = {Accept: "text/html, application/json"};
    const response = fetch(location.origin + location.pathname + location.search, {headers, signal: AbortSignal.timeout(20000)});
    const html = await response.then((one) => one.text()).catch(() => "");
    const fresh = new DOMParser().parseFromString(html, "text/html").getElementById("contents");
    const active = document.activeElement, position = controls().indexOf(active);
    document.getElementById("stale").hidden = Boolean(fresh);
    if (fresh && !isInUse()) {
      const selected = boxes().filter((box) => box.checked);
      contents.replaceChildren(...fresh.childNodes);
      reselect(selected);
      contents.dataset.live = fresh.dataset.live ?? "";
      dispatchEvent(new Event("kit-update"));
    }
    // Rows move, so the same control is preferred to the same position.
    const same = controls().filter((control) => control.isEqualNode(active));
    if (position >= 0) (same.length === 1 ? same[0] : controls()[position])?.focus({preventScroll: true});
  }
  schedule(performance.now() - started);
}
schedule();
contents.addEventListener("change", ({target}) => {
  if (target.id === "select-all") for (const box of boxes()) box.checked = target.checked;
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
