// Shows each <time> in the browser's zone if the reader has chosen that. The choice holds for every page.
const localTime = document.getElementById("local-time");
const timeZone = () => localTime.checked ? undefined : "UTC";
// Swedish dates are ISO 8601.
const exact = (date) => date.toLocaleString("sv", {dateStyle: "short", timeStyle: "long", timeZone: timeZone()});
// The same words as `monitor.durations.duration`.
function duration(seconds) {
  const [minutes, hours, days] = [60, 3600, 86400].map((size) => Math.floor(seconds / size));
  return days ? `${days}d ${hours % 24}h` : hours ? `${hours}h ${minutes % 60}m` : minutes ? `${minutes}m` : `${seconds}s`;
}
const secondsSince = (moment) => Math.round((Date.now() - moment) / 1000);
// An age continues from the server's, because the browser's clock may be wrong.
function showTimes() {
  for (const time of document.querySelectorAll("time[datetime]")) {
    const property = time.dataset.age ? "title" : "textContent";
    time.served ??= {text: time[property], at: Date.now()};
    const shown = {[property]: localTime.checked ? exact(new Date(time.dateTime)) : time.served.text};
    if (time.dataset.age) {
      const age = Number(time.dataset.age) + secondsSince(time.served.at);
      shown.textContent = age < 0 ? `in ${duration(-age)}` : `${duration(age)} ago`;
    }
    // Writing the same text again would end a selection of it.
    for (const [key, text] of Object.entries(shown)) if (time[key] !== text) time[key] = text;
  }
}
setInterval(showTimes, 5000);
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
const controls = () => [...contents.querySelectorAll("a, button, summary, input, select")];
const boxes = () => [...contents.querySelectorAll("input[form=selected]")];
const isEdited = (field) => field.options ? !field.selectedOptions[0]?.defaultSelected && field.selectedIndex > 0
  : field.type === "checkbox" ? field.checked !== field.defaultChecked : field.value !== field.defaultValue;
// Returns why an update would disturb the reader. Replacing a pressed button would swallow the click.
function whyInUse() {
  if (!getSelection().isCollapsed) return "text is selected";
  if (contents.querySelector(":active")) return "the mouse button is down";
  // `:is` ignores `:open` in a browser that lacks it.
  if (contents.querySelector("input:focus:not([type=checkbox]), [role=search] select:focus, select:is(:open)")) return "a field has the focus";
  if ([...contents.querySelectorAll("[role=search] :is(input, select)")].some(isEdited)) return "the search is edited";
}
let updated = Date.now(), timer;
// Says why the page is not current, and since when. Without a reason, hides the notice.
function showStale(reason, isLost = false) {
  const notice = document.getElementById("stale"), since = exact(new Date(contents.dataset.at * 1000));
  notice.hidden = !reason;
  notice.textContent = reason ? `${reason} The last update was ${duration(secondsSince(updated))} ago, at ${since}.` : "";
  contents.classList.toggle("kit-lost", isLost);
}
// A page that is slow to load waits longer, so that it cannot keep Flower busy.
function schedule(took = 0) {
  clearTimeout(timer);
  if (contents.dataset.live) timer = setTimeout(update, Math.max(contents.dataset.live * 1000, 5 * took));
}
// A selected row that has left the page stays at the end of its table.
function reselect(selected) {
  for (const old of selected) {
    const box = boxes().find((box) => box.value === old.value && box.name === old.name);
    const isListed = contents.querySelector(`.kit-tasks a[href="${old.closest("tr").querySelector("a").getAttribute("href")}"]`);
    if (box) box.checked = true;
    else if (!isListed && document.getElementById("selected")) contents.querySelector(".kit-tasks tbody").append(old.closest("tr"));
  }
  showAllSelected();
}
function showAllSelected() {
  const all = document.getElementById("select-all");
  if (all) all.checked = boxes().length > 0 && boxes().every((box) => box.checked);
}
// Numbers are left out, so that "3 more" stays open as "4 more".
const detailsKey = (details) => details.id || details.querySelector("summary").textContent.replace(/[\d,]+/g, "");
function replaceContents(fresh) {
  const active = document.activeElement, position = controls().indexOf(active);
  const selected = boxes().filter((box) => box.checked);
  const wasOpen = new Map([...contents.querySelectorAll("details")].map((details) => [details, details.open]));
  for (const details of fresh.querySelectorAll("details")) {
    const old = [...wasOpen.keys()].find((old) => detailsKey(old) === detailsKey(details));
    details.open = wasOpen.get(old) ?? details.open;
    wasOpen.delete(old);
  }
  const scrolled = [...contents.querySelectorAll(".kit-scroll[id]")].map(({id, scrollLeft}) => [id, scrollLeft]);
  contents.replaceChildren(...fresh.childNodes);
  for (const [id, left] of scrolled) document.getElementById(id)?.scrollTo(left, 0);
  reselect(selected);
  Object.assign(contents.dataset, {live: fresh.dataset.live ?? "", at: fresh.dataset.at});
  updated = Date.now();
  dispatchEvent(new Event("kit-update"));
  // Rows move, so the same control is preferred to the same position.
  const same = controls().filter((control) => control.isEqualNode(active));
  if (position >= 0) (same.length === 1 ? same[0] : controls()[position])?.focus({preventScroll: true});
}
async function refresh() {
  // With JSON in Accept, oauth2-proxy answers 401 after the session's end, and starts no login for each poll.
  // With the other header, Flower does not make the browser ask for a password.
  const headers = {Accept: "text/html, application/json", "X-Requested-With": "kit.js"};
  const slow = setTimeout(showStale, 5000, "Flower is slow to answer.");
  const url = location.origin + location.pathname + location.search;
  const response = await fetch(url, {headers, signal: AbortSignal.timeout(20000)}).catch(() => null);
  const html = await response?.text().catch(() => "");
  clearTimeout(slow);
  const fresh = new DOMParser().parseFromString(html ?? "", "text/html").getElementById("contents");
  document.getElementById("login")?.toggleAttribute("hidden", response?.status === 401);
  if ([401, 403].includes(response?.status)) {
    contents.replaceChildren();
    for (const message of document.querySelectorAll(".kit-message")) message.remove();
    const reason = response.status === 401 ? "You are signed out." : "Your login may no longer open this page.";
    showStale(`${reason} Reload the page to sign in.`);
  } else if (!fresh) {
    showStale(response ? `Flower answers with the error ${response.status}.` : "Flower does not answer.", true);
  } else if (!whyInUse()) {
    replaceContents(fresh);
    showStale("");
  }
  return response;
}
async function update() {
  const started = performance.now();
  if (document.hidden) showStale("Updates were paused while this tab was hidden.");
  else if (whyInUse()) showStale(`Updates are paused while ${whyInUse()}.`);
  else await refresh();
  schedule(performance.now() - started);
}
schedule();
document.addEventListener("visibilitychange", () => contents.dataset.live && !document.hidden && update());
contents.addEventListener("change", ({target}) => {
  if (target.id === "select-all") for (const box of boxes()) box.checked = target.checked;
  showAllSelected();
  // Loading the page again would take the focus from the list.
  if (target.form?.matches("[data-update-on-change]")) {
    history.replaceState(null, "", `?${new URLSearchParams(new FormData(target.form))}`);
    refresh();
  }
});
// The open tab, view and step may lie outside a row that scrolls.
for (const row of document.querySelectorAll(".kit-scroll")) {
  const current = row.querySelector("[aria-current=page], [aria-current=step]");
  if (current) row.scrollLeft = current.offsetLeft + (current.offsetWidth - row.clientWidth) / 2;
}
// A browser forgets a password only by using another: see `access.py`. The next poll shows whether it has.
document.querySelector("#sign-out[href='/sign-out']")?.addEventListener("click", (event) => {
  event.preventDefault();
  const request = new XMLHttpRequest();
  request.open("GET", `${location.origin}/sign-out`, true, "signed-out", "signed-out");
  request.addEventListener("loadend", async () => {
    if ((await refresh())?.ok) alert("This browser has kept the password. To sign out, close the browser.");
  });
  request.send();
});
// A message with a key stays closed, although an update or another page has it again.
function removeClosed() {
  for (const message of document.querySelectorAll("[data-message]")) if (sessionStorage[`closed ${message.dataset.message}`]) message.remove();
}
addEventListener("click", ({target}) => {
  const message = target.closest(".btn-close")?.parentNode;
  if (message?.dataset.message) sessionStorage[`closed ${message.dataset.message}`] = "yes";
  message?.remove();
});
addEventListener("kit-update", removeClosed);
removeClosed();
// "/" focuses the page's search, or else that of the Tasks page.
const focusSearch = () => document.querySelector("input[type=search]")?.select();
addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.ctrlKey || event.metaKey || event.target.matches("input:not([type=checkbox]), select, textarea")) return;
  event.preventDefault();
  if (document.querySelector("input[type=search]")) focusSearch();
  else location.assign("/tasks#search");
});
if (location.hash === "#search") addEventListener("load", focusSearch);
