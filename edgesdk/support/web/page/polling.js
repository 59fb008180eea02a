// Keeps a part of a page up to date, in the node's web UI and in the portal.

const FIRST_RETRY_MS = 1000;
const MAX_RETRY_MS = 5000;

/** The pollers whose last update failed, with its message. @type {Map<Poller, string>} */
const failures = new Map();

/** Resolves once the page is visible. */
export async function whenVisible() {
  while (document.hidden) {
    await new Promise((resolve) => {
      document.addEventListener("visibilitychange", resolve, { once: true });
    });
  }
}

/** Says that the page's data is old while any poller fails. */
function showFailures() {
  let notice = document.getElementById("stale");
  if (!notice) {
    notice = Object.assign(document.createElement("p"), { id: "stale", role: "status" });
    document.body.append(notice);
  }
  notice.hidden = !failures.size;
  if (!failures.size) return;

  const since = new Date(Math.min(...[...failures.keys()].map((poller) => poller.updatedMs)));
  const [message] = failures.values();
  const text = `Not updated since ${since.toLocaleTimeString()}. ${message.replace(/\.?$/, ".")} Trying again.`;
  if (notice.textContent !== text) notice.textContent = text; // a screen reader repeats each change
}

/** Repeats an update while the page is visible, also after it has failed. */
export class Poller {
  /** When the last update succeeded, or else when the poller was created. */
  updatedMs = Date.now();
  #update;
  #onFailure;
  #round = 0;
  #timer = 0;
  #retryMs = FIRST_RETRY_MS;

  /**
   * @param {(isCurrent: () => boolean) => Promise<number>} update Fetches and shows the data, and
   *   returns the milliseconds until the next update; Infinity for none. It must show nothing
   *   once isCurrent is false, because a later update has begun.
   * @param {(error: Error) => void} [onFailure] Withdraws states that would now be false.
   */
  constructor(update, onFailure = () => {}) {
    this.#update = update;
    this.#onFailure = onFailure;
  }

  /** Updates now, and goes on from there. It resolves after that attempt, and never rejects. */
  async refresh() {
    const round = this.#beginRound();
    const isCurrent = () => round === this.#round;
    let pauseMs;
    try {
      pauseMs = await this.#update(isCurrent);
      if (!isCurrent()) return;
      this.updatedMs = Date.now();
      this.#retryMs = FIRST_RETRY_MS;
      failures.delete(this);
    } catch (cause) {
      if (!isCurrent()) return;
      const error = /** @type {Error} */ (cause);
      pauseMs = this.#retryMs;
      this.#retryMs = Math.min(2 * pauseMs, MAX_RETRY_MS);
      failures.set(this, error.message);
      this.#onFailure(error);
    }
    showFailures();
    if (pauseMs !== Infinity) this.refreshIn(pauseMs);
  }

  /**
   * Outdates the running update, and begins the next one after a pause.
   * @param {number} pauseMs
   */
  refreshIn(pauseMs) {
    const round = this.#beginRound();
    this.#timer = setTimeout(async () => {
      await whenVisible();
      if (round === this.#round) this.refresh();
    }, pauseMs);
  }

  /** Ends the updates until the next refresh. */
  stop() {
    this.#beginRound();
    failures.delete(this);
    showFailures();
  }

  #beginRound() {
    clearTimeout(this.#timer);
    this.#round += 1;
    return this.#round;
  }
}
