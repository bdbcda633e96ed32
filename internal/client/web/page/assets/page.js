// Fetches the page each second while it is visible, and changes only the nodes that differ. Focus,
// selection, typed text and scrolling therefore stay as they are.

function patch(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeType !== Node.ELEMENT_NODE) {
    old.nodeValue = fresh.nodeValue;
    return;
  }
  for (const name of new Set([...old.getAttributeNames(), ...fresh.getAttributeNames()])) {
    const value = fresh.getAttribute(name);
    if (name === "open" || value === old.getAttribute(name)) continue;
    if (value === null) old.removeAttribute(name);
    else old.setAttribute(name, value);
  }
  patchChildren(old, fresh);
}

// Nodes are matched by their IDs, so that one worker's button never turns into another's.
function patchChildren(old, fresh) {
  const key = node => node.id || node.nodeName;
  const unused = Map.groupBy(old.childNodes, key);
  const children = [...fresh.childNodes].map(child => {
    const match = unused.get(key(child))?.shift();
    if (match) patch(match, child);
    return match ?? child;
  });
  for (const node of [...unused.values()].flat()) node.remove();
  children.forEach((child, i) => {
    if (old.childNodes[i] !== child) old.insertBefore(child, old.childNodes[i] ?? null);
  });
}

let etag;
let answeredAt = Date.now();

// Says that the page is out of date, because of a cause that comes with an optional explanation.
function showOutage(cause = "Millrace doesn't answer", explanation = "") {
  if (document.getElementById("problem")) return;
  const seconds = Math.round((Date.now() - answeredAt) / 1000);
  const age = seconds < 120 ? `${seconds} s` : `${Math.round(seconds / 60)} min`;
  const banner = document.getElementById("offline");
  banner.hidden = false;
  [`${cause}.`, `The data on this page is ${age} old.`, explanation].forEach((text, i) => {
    if (banner.children[i].textContent !== text) banner.children[i].textContent = text;
  });
}

async function refresh() {
  const answer = await fetch(location.href, {
    cache: "no-store", headers: etag ? {"If-None-Match": etag} : {}, signal: AbortSignal.timeout(30000),
  });
  if (answer.status !== 304) {
    const fresh = new DOMParser().parseFromString(await answer.text(), "text/html");
    if (answer.status >= 500 || !fresh.querySelector("main")) {
      // A proxy's error page has neither of these elements.
      showOutage(fresh.querySelector("#problem h1")?.textContent, fresh.querySelector("#problem p")?.textContent);
      return;
    }
    etag = answer.headers.get("ETag");
    document.title = fresh.title;
    patch(document.body, fresh.body);
  }
  answeredAt = Date.now();
  document.getElementById("offline").hidden = true;
}

async function poll() {
  if (document.querySelector("#problem:not([data-temporary])")) return;
  if (!document.hidden) {
    // The server reports a silent coordinator sooner than this, so a later answer means that the server itself hangs.
    const overdue = setInterval(() => showOutage(), 1900);
    await refresh().catch(() => showOutage());
    clearInterval(overdue);
  }
  setTimeout(poll, 1000);
}

setTimeout(poll, 1000);

// After an action, the address names the element that contains the buttons.
addEventListener("load", () => document.querySelector(":target > .actions > :is(button, a)")?.focus({preventScroll: true}));

// Escape or a click elsewhere withdraws a question such as "Cancel the job".
function closeQuestions(except) {
  for (const question of document.querySelectorAll(".actions details[open]")) {
    if (question.contains(except)) continue;
    if (question.contains(document.activeElement)) question.querySelector("summary").focus();
    question.open = false;
  }
}

addEventListener("click", event => closeQuestions(event.target));
addEventListener("keydown", event => event.key === "Escape" && closeQuestions(null));

// The key for actions is in the browser's storage, never in a page or its address.
addEventListener("formdata", ({target, formData}) => {
  if (target.id === "act") formData.set("key", localStorage.getItem("millrace-key") ?? "");
}, true);
