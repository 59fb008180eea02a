// Signing in, and choosing a password with a single-use link.

const [signIn, invited, problem] = ["sign-in", "invited", "problem"].map((id) => document.getElementById(id));

function nextPage() {
  const asked = new URLSearchParams(location.search).get("next") ?? "/";
  const url = Object.assign(document.createElement("a"), { href: asked });
  return url.origin === location.origin ? url.href + (location.search ? location.hash : "") : "/";
}

async function submit(event) {
  event.preventDefault();
  problem.textContent = "";
  const body = JSON.stringify(Object.fromEntries(new FormData(event.target)));
  try {
    const answer = await fetch(event.target.action, { method: "POST", body });
    if (answer.ok) location.replace(nextPage());
    else if (answer.status === 404) location.replace("/"); // the local server has no sign-in
    else problem.textContent = (await answer.json()).error;
  } catch {
    problem.textContent = "the node is not responding";
  }
}

function show() {
  // After a redirect, the fragment may be that of the requested page.
  const invitation = location.search ? "" : location.hash.slice(1);
  invited.elements.invitation.value = invitation;
  signIn.hidden = Boolean(invitation);
  invited.hidden = !invitation;
  if (invitation) invited.elements.password.focus();
}

for (const form of [signIn, invited]) form.addEventListener("submit", submit);
addEventListener("hashchange", show);
show();
