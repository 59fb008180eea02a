// The connection test of "edgesdk doctor", for a camera that is not streaming.

import { element, readJson } from "/common.js";

const POLL_MS = 1000;
const TONES = { ok: "good", limited: "warn", missing: "warn", broken: "bad" };
const STEP_NAMES = { pictures: "frames", tls: "TLS", onvif: "ONVIF" };

function stepItem(step) {
  const item = element("li");
  const text = element("div");
  text.append(element("b", "", `${STEP_NAMES[step.name] ?? step.name}: `), step.detail);
  if (step.next_step) text.append(element("p", "quiet", step.next_step));
  item.append(element("span", `pill ${TONES[step.state] ?? ""}`, step.state), text);
  return item;
}

function reportParts(report) {
  const steps = element("ul", "steps");
  steps.append(...report.steps.map(stepItem));
  const parts = [steps];
  if (report.ready) parts.push(element("p", "", "The camera delivers frames now. The node reconnects by itself."));
  const addresses = report.working.length ? report.working : Object.values(report.addresses);
  if (addresses.length) {
    parts.push(element("p", "", report.working.length ? "These addresses work:" : "These addresses were tried without success:"));
    parts.push(...addresses.map((address) => element("code", "", address)));
  }
  return parts;
}

// Returns an element with a button that tests the camera from its node, and then the findings.
export function diagnosisPanel(node, camera) {
  const path = `/cluster/${encodeURIComponent(node)}/${encodeURIComponent(camera)}/diagnosis`;
  const button = Object.assign(element("button", "", "Diagnose"), { type: "button" });
  const findings = element("div");
  findings.setAttribute("role", "status");
  let running = false;
  button.addEventListener("click", async () => {
    if (running) return;
    running = true;
    findings.replaceChildren(element("p", "quiet", "Testing the connection. This can take a minute."));
    try {
      let test = await readJson(path, { method: "POST", headers: { "Content-Type": "application/json" }, body: "{}" });
      while (test.running) {
        await new Promise((resume) => setTimeout(resume, POLL_MS));
        test = await readJson(path);
      }
      if (!test.report) throw new Error(test.error || "the camera's address has changed; try again");
      findings.replaceChildren(...reportParts(test.report));
    } catch (error) {
      findings.replaceChildren(element("p", "failure", error.message));
    }
    running = false;
  });
  const panel = element("div", "diagnosis");
  panel.append(button, findings);
  return panel;
}
