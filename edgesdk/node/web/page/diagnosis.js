// The connection test of "edgesdk doctor", for a camera that is not streaming.

import { element, readJson } from "/common.js";
import { Poller } from "/shared/polling.js";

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
  const parts = [element("p", "quiet", `Tested at ${new Date().toLocaleTimeString()}.`), steps];
  if (report.ready) parts.push(element("p", "", "The camera delivers frames now. The node reconnects by itself."));
  const addresses = report.working.length ? report.working : Object.values(report.addresses);
  if (addresses.length) {
    parts.push(element("p", "", report.working.length ? "These addresses work:" : "These addresses were tried without success:"));
    parts.push(...addresses.map((address) => element("code", "", address)));
  }
  return parts;
}

// Returns an element with a button that tests the camera from its node, and then the findings.
// Its method showFault takes the camera's present fault; empty for none, which hides the element.
export function diagnosisPanel(node, camera) {
  const path = `/cluster/${encodeURIComponent(node)}/${encodeURIComponent(camera)}/diagnosis`;
  const button = Object.assign(element("button", "", "Diagnose"), { type: "button" });
  const findings = element("div");
  findings.setAttribute("role", "status");
  const showFailure = (text) => findings.replaceChildren(element("p", "failure", text));
  let isTesting = false;
  let knownFault = "";

  const poller = new Poller(async (isCurrent) => {
    const test = await readJson(path);
    if (test.running || !isCurrent()) return POLL_MS;
    isTesting = false;
    if (test.report) findings.replaceChildren(...reportParts(test.report));
    else showFailure(test.error || "The node has restarted, or the camera's address has changed. Choose Diagnose again.");
    return Infinity;
  });
  button.addEventListener("click", async () => {
    isTesting = true;
    findings.replaceChildren(element("p", "quiet", "Testing the connection. This can take a minute."));
    try {
      await readJson(path, { method: "POST", headers: { "Content-Type": "application/json" }, body: "{}" });
      if (isTesting) poller.refresh();
    } catch (error) {
      isTesting = false;
      showFailure(error.message);
    }
  });

  const panel = element("div", "diagnosis");
  panel.append(button, findings);
  panel.showFault = (text) => {
    // The wording varies between attempts, so only another status code means another fault.
    const fault = text && (/\(\d{3}\)/.exec(text)?.[0] ?? "no answer");
    panel.hidden = !fault;
    if (!fault || (fault !== knownFault && !isTesting)) {
      if (isTesting) poller.stop();
      isTesting = false;
      findings.replaceChildren();
    }
    knownFault = fault;
  };
  return panel;
}
