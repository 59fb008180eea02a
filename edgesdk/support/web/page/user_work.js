// Protects what the user is doing from a refresh or a navigation, in both web UIs.

/**
 * Returns the positions that lead from container down to element.
 * @param {Element} container
 * @param {Element} element
 */
function pathTo(container, element) {
  const path = [];
  for (let child = element; child !== container && child.parentElement; child = child.parentElement) {
    path.unshift([...child.parentElement.children].indexOf(child));
  }
  return path;
}

/**
 * Returns a function that finds the successor of element once container has been filled anew: the
 * element at the same position below the one with the same data-key, or else below container.
 * @param {Element} container
 * @param {Element} element
 */
function successorOf(container, element) {
  const keyed = element.closest("[data-key]");
  const key = keyed && keyed !== container && container.contains(keyed) ? keyed.getAttribute("data-key") : null;
  const path = pathTo(key === null || !keyed ? container : keyed, element);
  return () => {
    /** @type {Element | null | undefined} */
    let found = key === null ? container : container.querySelector(`[data-key="${CSS.escape(key)}"]`);
    for (const position of path) found = found?.children[position];
    return found;
  };
}

/**
 * Calls render, which fills container anew, and keeps the focus and the scroll positions. Give rows
 * that can change their order a data-key.
 * @param {Element} container
 * @param {() => void} render
 */
export function keepingPlace(container, render) {
  const active = document.activeElement;
  const focused = active && container.contains(active) ? successorOf(container, active) : () => null;
  const scrolled = [container, ...container.querySelectorAll("*")]
    .filter((element) => element.scrollTop || element.scrollLeft)
    .map((element) => ({ find: successorOf(container, element), top: element.scrollTop, left: element.scrollLeft }));
  const { scrollX, scrollY } = window;

  render();

  const target = focused();
  if (target instanceof HTMLElement || target instanceof SVGElement) target.focus({ preventScroll: true });
  for (const { find, top, left } of scrolled) find()?.scrollTo({ top, left });
  if (window.scrollY !== scrollY) window.scrollTo(scrollX, scrollY);
}

/**
 * Makes the browser ask before the page is left with unsaved work.
 * @param {() => boolean} hasUnsavedWork
 */
export function askBeforeLeaving(hasUnsavedWork) {
  addEventListener("beforeunload", (event) => {
    if (hasUnsavedWork()) event.preventDefault();
  });
}
