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

async function refresh() {
  const answer = await fetch(location.href, {
    cache: "no-store", headers: etag ? {"If-None-Match": etag} : {}, signal: AbortSignal.timeout(30000),
  });
  if (answer.status === 304) return;
  const fresh = new DOMParser().parseFromString(await answer.text(), "text/html");
  if (answer.status >= 500 || !fresh.querySelector("main")) throw new Error(answer.statusText);
  etag = answer.headers.get("ETag");
  document.title = fresh.title;
  patch(document.body, fresh.body);
}

async function poll() {
  if (document.querySelector("#problem:not([data-temporary])")) return;
  if (!document.hidden) {
    const answered = await refresh().then(() => true, () => false);
    document.getElementById("offline").hidden = answered || !!document.getElementById("problem");
  }
  setTimeout(poll, 1000);
}

setTimeout(poll, 1000);

// Escape or a click elsewhere withdraws a question such as "Cancel the job".
function closeQuestions(except) {
  for (const question of document.querySelectorAll(".actions details[open]")) {
    question.open = question.contains(except);
  }
}

addEventListener("click", event => closeQuestions(event.target));
addEventListener("keydown", event => event.key === "Escape" && closeQuestions(null));

// The key for actions is in the browser's storage, never in a page or its address.
addEventListener("formdata", ({target, formData}) => {
  if (target.id === "act") formData.set("key", localStorage.getItem("millrace-key") ?? "");
}, true);
