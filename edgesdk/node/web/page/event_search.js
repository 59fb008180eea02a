// Words the answer to a search by description, for the events page.

export const MAX_MATCHES = 500;

/**
 * Returns what the page says beside the best matches.
 * @param {{events: unknown[], unindexed: number, is_estimate: boolean}} answer
 */
export function indexingText({ events, unindexed, is_estimate: isEstimate }) {
  if (!unindexed && !isEstimate) return events.length ? "All events of the searched cameras are indexed." : "";
  if (!unindexed) return "Older events may not be indexed yet.";

  const number = `${isEstimate ? "About " : ""}${unindexed.toLocaleString()}`;
  return `${number} ${unindexed === 1 ? "event is" : "events are"} not indexed yet, and cannot be found.`;
}
