// What all pages of the node's web UI share: requests, navigation and small DOM helpers.

import { Poller } from "/shared/polling.js";

const TIMEOUT_MS = 10000;
const STUDY_POLL_MS = 2000;
const PAGES = [["/", "Live"], ["/counts", "Counts"], ["/events", "Events"], ["/past", "Recordings"], ["/cluster", "Cluster"]];
const TONES = { streaming: "good", delivering: "good", stalled: "warn", reconnecting: "warn", retrying: "warn", failed: "bad", offline: "bad", "not answering": "warn" };

export function element(tag, className, text) {
  const made = document.createElement(tag);
  if (className) made.className = className;
  if (text !== undefined) made.textContent = text;
  return made;
}

// Shows the state of a camera or sink in target, which has the class "pill".
export function showState(target, state) {
  target.textContent = state;
  target.classList.remove("good", "warn", "bad");
  if (TONES[state]) target.classList.add(TONES[state]);
  return target;
}

// Opens the sign-in page, once: after a sign-out every poll is refused, and each further navigation
// would abort the one under way.
let isLeaving = false;
addEventListener("pageshow", () => { isLeaving = false; }); // the Back button may restore this page
function openSignIn(address) {
  if (!isLeaving) location.assign(address);
  isLeaving = true;
}

// The user may stay on the page for the sake of unsaved work, and then signs in beside it.
const signedOutNotice = element("p", "advice", "You are signed out. ");
signedOutNotice.append(Object.assign(element("a", "", "Sign in again"), { href: "/login", target: "_blank" }), " in a new tab. Your work stays here.");
signedOutNotice.setAttribute("role", "alert");

function showSignedOut() {
  const above = document.querySelector("dialog[open] > :first-child") ?? document.querySelector("header");
  if (above.nextSibling !== signedOutNotice) above.after(signedOutNotice);
}

// Returns a successful response, or throws an Error with the server's message. options are those of fetch.
export async function request(path, options = {}) {
  const answer = await fetch(path, { signal: AbortSignal.timeout(TIMEOUT_MS), ...options }).catch(() => {
    throw new Error("The node is not responding.");
  });
  // Only the server with sign-in marks its refusals; the local one asks for a token instead.
  if (answer.status === 401 && answer.headers.has("X-Sign-In")) {
    openSignIn(`/login?${new URLSearchParams({ next: location.pathname + location.search })}`);
    showSignedOut();
    throw Object.assign(new Error("You are signed out."), { status: answer.status, isSignedOut: true });
  }
  if (answer.ok) signedOutNotice.remove();
  // A reverse proxy answers with an HTML page of its own.
  if (!answer.ok && answer.headers.get("Content-Type")?.startsWith("text/html")) {
    throw new Error(`The node is not responding (status ${answer.status} from the proxy).`);
  }
  if (!answer.ok) throw Object.assign(new Error((await answer.text()).trim() || answer.statusText), { status: answer.status });
  return answer;
}

// Returns the JSON of a request.
export async function readJson(path, options = {}) {
  const answer = await request(path, options);
  return answer.json().catch(() => {
    throw new Error("The node's response is incomplete.");
  });
}

// Fills a container of alerts, but only with news, because screen readers announce every change.
export function showAlerts(container, texts, className = "") {
  container.hidden = texts.length === 0;
  if (container.textContent !== texts.join("")) container.replaceChildren(...texts.map((text) => element("p", className, text)));
}

function addSignOut(nav, account) {
  const button = Object.assign(element("button", "link", "Sign out"), { type: "button", title: `Signed in as ${account}` });
  const failure = element("p", "failure");
  failure.setAttribute("role", "alert");
  button.addEventListener("click", async () => {
    try {
      await request("/api/logout", { method: "POST" });
      openSignIn("/login");
    } catch (error) {
      failure.textContent = `You may still be signed in. ${error.message} Choose Sign out again.`;
      nav.after(failure);
    }
  });
  nav.append(button);
}

// A study of video files has no live view and no cluster. Its notes stand on every page.
function showStudy(nav, notes) {
  if (!document.body.classList.contains("study")) {
    document.body.classList.add("study");
    nav.querySelector('[href="/cluster"]').remove();
    for (const link of document.querySelectorAll('a[href="/"]')) link.textContent = "Lines";
    nav.parentElement.after(Object.assign(element("div"), { id: "study-notes", role: "status" }));
  }
  showAlerts(document.getElementById("study-notes"), notes.map((note) => `${note[0].toUpperCase()}${note.slice(1)}`), "advice");
}

// Fills the header's <nav>, with a sign-out button for a client that has signed in.
export async function showNavigation() {
  const nav = document.querySelector("header nav");
  nav.replaceChildren(...PAGES.map(([path, name]) => {
    const link = Object.assign(element("a", "", name), { href: path });
    if (path === location.pathname) link.setAttribute("aria-current", "page");
    return link;
  }));
  await new Poller(async () => {
    const { account, study, may_edit: mayEdit } = await readJson("/cameras");
    document.body.classList.toggle("view-only", !mayEdit);
    if (account) addSignOut(nav, account);
    if (study) showStudy(nav, study.notes);
    return study ? STUDY_POLL_MS : Infinity;
  }).refresh();
}
