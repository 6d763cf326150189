// Keeps the focus of the keyboard in its place. If the page replaces the element with the focus,
// the browser moves the focus to the top of the page.

const FOCUSABLE = 'a[href], button, input, select, textarea, [tabindex]';

const nameOf = (element) =>
  element.id || element.ariaLabel || element.getAttribute('href') || element.textContent;

/**
 * Remembers where the focus is. Returns a function that brings a lost focus back: to the same
 * element, to its new copy, or else to what has taken its place.
 */
export function markFocus() {
  const element = document.activeElement;
  const ancestors = [];
  for (let above = element.parentElement; above; above = above.parentElement) ancestors.push(above);
  return () => {
    if (element === document.body || document.activeElement !== document.body) return;
    const place = ancestors.find((above) => above.isConnected);
    const others = [...place.querySelectorAll(FOCUSABLE)];
    const copy = others.find((other) => nameOf(other) === nameOf(element));
    const successor = place.matches(FOCUSABLE) ? place : others[0];
    const choices = [element, copy, successor, place.closest('[tabindex]')];
    const chosen = choices.find((choice) => choice?.checkVisibility());
    (chosen ?? document.getElementById('main')).focus({ preventScroll: true });
  };
}

/** Replaces the content of an element, and keeps the focus. */
export function replace(element, ...content) {
  const restore = markFocus();
  element.replaceChildren(...content);
  restore();
}

/**
 * Shows a dialog. It closes when the address changes, because its question is about what the page
 * has shown. The focus then returns.
 *
 * Returns `close`, and a `signal` that ends when the dialog closes.
 */
export function showModal(dialog) {
  const restore = markFocus();
  const closing = new AbortController();
  const { signal } = closing;
  const close = () => {
    dialog.close();
    dialog.remove();
    closing.abort();
    restore();
  };
  dialog.addEventListener('close', close, { signal });
  addEventListener('hashchange', close, { signal });
  document.body.append(dialog);
  dialog.showModal();
  return { close, signal };
}
