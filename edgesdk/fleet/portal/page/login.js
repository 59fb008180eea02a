// Signing in, and choosing a password with a link that is used once.

import { byId, post, trying } from "/page/common.js";

// The link that led here, unless it leaves the portal.
const next = new URLSearchParams(location.search).get("next");
const link = document.createElement("a");
link.href = next ?? "/";
const destination = link.origin === location.origin ? link.href : "/";

async function send(path, body) {
  await post(path, body);
  location.assign(destination);
}

// A link on another site arrives without the session's cookie, which this request has.
if (!location.hash && (next || (document.referrer && !document.referrer.startsWith(`${location.origin}/`)))) {
  fetch("/", { redirect: "manual" }).then((answer) => answer.ok && location.replace(destination), () => {});
}

addEventListener("hashchange", () => location.reload());
const invitation = location.hash.slice(1);
byId("sign-in").hidden = Boolean(invitation);
byId("invited").hidden = !invitation;
byId("sign-in").addEventListener("submit", trying(() => send("login", Object.fromEntries(new FormData(byId("sign-in"))))));
byId("invited").addEventListener("submit", trying(() => send("invitation", { invitation, password: new FormData(byId("invited")).get("password") })));
