// Signing in, and choosing a password with a link that is used once.

import { byId, trying } from "/page/common.js";

async function send(path, body) {
  const answer = await fetch(`/api/${path}`, { method: "POST", body: JSON.stringify(body) });
  if (!answer.ok) throw new Error((await answer.json()).error);
  location.assign("/");
}

addEventListener("hashchange", () => location.reload());
const invitation = location.hash.slice(1);
byId("sign-in").hidden = Boolean(invitation);
byId("invited").hidden = !invitation;
byId("sign-in").addEventListener("submit", trying(() => send("login", Object.fromEntries(new FormData(byId("sign-in"))))));
byId("invited").addEventListener("submit", trying(() => send("invitation", { invitation, password: new FormData(byId("invited")).get("password") })));
