// A list with any number of rows. Only the visible rows are in the document. The arrow keys, Page
// Up, Page Down, Home and End move the focus between the rows.

import { el } from './dom.js';

/** Rows above and below the visible part that are also in the document. */
const MARGIN = 8;
/** Browsers cannot lay out higher elements. */
const HEIGHT_MAX = 16_000_000;

export class Rows {
  #row;
  #wanted;
  #watch = new ResizeObserver(() => this.refresh());
  #count = 0;
  #shown = new Map();
  #room = el('div', { class: 'room' });
  #frame = 0;
  /** A row that gets the focus as soon as it is loaded. */
  #awaited = -1;

  /**
   * `row(index)` returns the element of a row, which can take the focus. `wanted(index)` runs when
   * the rows up to this index are visible.
   */
  constructor({ label, row, wanted }) {
    this.#row = row;
    this.#wanted = wanted;
    this.element = el(
      'div',
      { class: 'rows', role: 'list', 'aria-label': label, tabindex: 0 },
      this.#room,
    );
    this.element.addEventListener('scroll', () => this.refresh(), { passive: true });
    this.element.addEventListener('keydown', (event) => this.#key(event));
    this.#watch.observe(this.element);
  }

  /** The index of the first visible row. */
  get top() {
    return Math.floor(this.element.scrollTop / this.#height);
  }

  /**
   * Sets the number of rows. If `from` is given, the rows from this index on have changed.
   * `moved(index)` returns the new index of a row. The view and the focus stay with their rows.
   */
  show(count, from = 0, moved = (index) => index) {
    this.#count = count;
    const focused = this.#focused();
    const { top } = this;
    const { scrollTop } = this.element;
    for (const [index, element] of this.#shown) {
      if (index >= from) this.#remove(index, element);
    }
    this.#draw();
    // At the beginning of the list, the view stays, so that a new first row appears.
    if (top > 0 && moved(top) !== top) {
      this.element.scrollTop = scrollTop + (moved(top) - top) * this.#height;
      this.#draw();
    }
    const next = this.#awaited >= 0 ? this.#awaited : focused === undefined ? -1 : moved(focused);
    if (next >= from && this.#link(next)) {
      this.#awaited = -1;
      // The user can have gone to another part of the page while the row was loaded.
      const hasFocus = this.element.contains(document.activeElement);
      if (hasFocus) this.#link(next).focus({ preventScroll: true });
    }
  }

  /** The index of the row with the focus, or `undefined`. */
  #focused() {
    const row = document.activeElement?.closest('[data-index]');
    return row && this.element.contains(row) ? Number(row.dataset.index) : undefined;
  }

  #link(index) {
    return this.#shown.get(index)?.querySelector('a');
  }

  get #height() {
    return parseFloat(getComputedStyle(this.element).getPropertyValue('--row')) || 32;
  }

  /** Draws the visible rows before the next frame. */
  refresh() {
    this.#frame ||= requestAnimationFrame(() => {
      this.#frame = 0;
      this.#draw();
    });
  }

  #draw() {
    const height = this.#height;
    const count = Math.min(this.#count, Math.floor(HEIGHT_MAX / height));
    this.#room.style.height = `${count * height}px`;
    const { top } = this;
    const visible = Math.ceil(this.element.clientHeight / height);
    const [first, last] = [Math.max(0, top - MARGIN), Math.min(count, top + visible + MARGIN)];
    for (const [index, element] of this.#shown) {
      if (index < first || index >= last) this.#remove(index, element);
    }
    for (let index = first; index < last; index += 1) {
      if (!this.#shown.has(index)) this.#add(index);
    }
    if (visible) this.#wanted(last);
  }

  #add(index) {
    const element = this.#row(index);
    // The height of a row changes with the width of the window.
    element.style.top = `calc(${index} * var(--row))`;
    element.role = 'listitem';
    // The arrow keys reach the rows. With the key Tab, people leave the list.
    element.querySelector('a')?.setAttribute('tabindex', '-1');
    element.ariaPosInSet = index + 1;
    element.ariaSetSize = this.#count;
    element.dataset.index = index;
    this.#shown.set(index, element);
    this.#room.append(element);
  }

  #remove(index, element) {
    // Without this, the focus would move to the top of the page.
    if (element.contains(document.activeElement)) this.element.focus({ preventScroll: true });
    element.remove();
    this.#shown.delete(index);
  }

  /** Scrolls to a row, and moves the focus there. */
  focus(index) {
    const height = this.#height;
    const at = Math.max(0, Math.min(this.#count - 1, index));
    const { scrollTop, clientHeight } = this.element;
    if (at * height < scrollTop) this.element.scrollTop = at * height;
    const bottom = (at + 1) * height;
    if (bottom > scrollTop + clientHeight) this.element.scrollTop = bottom - clientHeight;
    this.#draw();
    const link = this.#link(at);
    this.#awaited = link ? -1 : at;
    (link ?? this.element).focus({ preventScroll: true });
  }

  #key(event) {
    const page = Math.floor(this.element.clientHeight / this.#height) - 1;
    const steps = {
      ArrowDown: 1,
      ArrowUp: -1,
      PageDown: page,
      PageUp: -page,
      Home: -Infinity,
      End: Infinity,
    };
    const step = steps[event.key];
    if (step === undefined || event.ctrlKey || event.metaKey || event.altKey) return;
    event.preventDefault();
    const top = Math.ceil(this.element.scrollTop / this.#height);
    const focused = this.#focused();
    this.focus(focused === undefined ? top : focused + step);
  }
}
