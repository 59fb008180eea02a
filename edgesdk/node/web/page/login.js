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
  if (event.target === invited && problem.textContent) checkSession(); // the link may be used by now
}

// Browsers withhold the session's cookie when a link on another site opens a page, but send it here.
async function checkSession() {
  const invitation = invited.elements.invitation.value;
  const body = JSON.stringify({ invitation });
  const session = await fetch("/api/session", { method: "POST", body }).then((answer) => answer.json()).catch(() => ({}));
  if (session.account === undefined || invitation !== invited.elements.invitation.value) return;

  document.getElementById("account").value = session.invited;
  if (session.is_open) return;
  if (session.account && (!invitation || session.account === session.invited)) {
    location.replace(nextPage());
  } else if (invitation) {
    showForm(signIn);
    signIn.elements.name.value = session.invited;
    problem.textContent = session.invited
      ? `This link has already been used. Sign in as ${session.invited}, with the password that was set.`
      : "This link is no longer valid. Sign in with your password, or ask for a new link.";
  }
}

function showForm(shown) {
  for (const form of [signIn, invited]) form.hidden = form !== shown;
}

function show() {
  // After a redirect, the fragment may be that of the requested page.
  const invitation = location.search ? "" : location.hash.slice(1);
  invited.elements.invitation.value = invitation;
  problem.textContent = "";
  showForm(invitation ? invited : signIn);
  if (invitation) invited.elements.password.focus();
  checkSession();
}

for (const form of [signIn, invited]) form.addEventListener("submit", submit);
addEventListener("hashchange", show);
show();
