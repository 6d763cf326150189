// A table that can be copied as text and that changes in place, so that a selection or the focus
// survives each update.

import { copyButton, rowsText } from './copy.js';
import { el } from './dom.js';
import { replace } from './focus.js';

/** Replaces the content of an element if it differs. */
export function update(element, content) {
  const next = document.createDocumentFragment();
  next.append(...[content].flat(Infinity).filter((part) => part !== null && part !== undefined));
  const old = element.childNodes;
  const isSame =
    old.length === next.childNodes.length &&
    Array.from(old).every((node, at) => node.isEqualNode(next.childNodes[at]));
  if (!isSame) replace(element, next);
}

/** The rows of a table as text, with a tab between the cells. */
export const tableText = (rows) =>
  rowsText(
    Array.from(rows, ({ cells }) =>
      Array.from(cells, (cell) => cell.innerText.replace(/\s+/g, ' ').trim()),
    ),
  );

/**
 * Creates a table. Each column has a `title`, and `cell(row)` returns the content of a cell. A
 * column with `isNumber` is aligned to the right. A column can have a `heading`, which is an
 * element that shows the title. `empty` is the text for a table without rows.
 *
 * Returns the `element`, and `show(rows)`, which shows other rows.
 */
export function table({ title, columns, empty }) {
  const head = el(
    'tr',
    null,
    columns.map(({ title: name, heading, isNumber }) =>
      el('th', { scope: 'col', class: isNumber && 'number' }, heading ?? name),
    ),
  );
  const body = el('tbody');
  const none = el('p', { class: 'empty' }, empty);
  const grid = el('table', null, el('thead', null, head), body);
  const copy = copyButton('Copy as text', () => tableText(grid.rows));
  const element = el(
    'section',
    { class: 'panel' },
    el('header', null, el('h2', null, title), copy),
    el('div', { class: 'scroll' }, grid),
    none,
  );
  const show = (rows) => {
    none.hidden = rows.length > 0;
    grid.hidden = copy.hidden = rows.length === 0;
    // `body.rows` counts the rows again after each change, which is slow in a long table.
    const lines = [...body.rows];
    for (const line of lines.splice(rows.length)) line.remove();
    rows.forEach((row, at) => {
      const line =
        lines[at] ??
        el(
          'tr',
          null,
          columns.map(({ title: name, isNumber }) =>
            el('td', { 'data-title': name, class: isNumber && 'number' }, el('div')),
          ),
        );
      columns.forEach(({ cell }, column) => update(line.cells[column].firstChild, cell(row)));
      if (!lines[at]) body.append(line);
    });
  };
  // Until the first answer arrives, the table is neither full nor empty.
  none.hidden = grid.hidden = copy.hidden = true;
  return { element, show };
}
