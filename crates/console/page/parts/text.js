// Shows long texts. The text is split into blocks, and the browser lays out only the visible ones.
// So a value of many megabytes appears at once, and people can still select and search all of it.

import { el } from './dom.js';

const BLOCK_LINES = 200;
/** Longer lines continue in the next block, because the browser lays out each line as a whole. */
const BLOCK_CHARACTERS = 8_000;
/** The usual number of characters in a line of the screen, to guess the height of hidden blocks. */
const COLUMNS = 100;

/**
 * Splits a text into blocks as `[{ text, lines, isCut }]`. A cut block ends in the middle of a
 * line.
 */
export function blocks(text) {
  const found = [];
  for (let start = 0; start < text.length;) {
    const limit = start + BLOCK_CHARACTERS;
    let end = start;
    let lines = 0;
    while (lines < BLOCK_LINES && end < text.length) {
      const next = text.indexOf('\n', end);
      const after = next < 0 ? text.length : next + 1;
      if (after > limit) break;
      end = after;
      lines += 1;
    }
    const isCut = end === start;
    if (isCut) {
      end = Math.min(limit, text.length);
      // Keep the two halves of a surrogate pair together.
      if (/[\ud800-\udbff]/.test(text[end - 1])) end -= 1;
    }
    found.push({
      text: text.slice(start, end),
      lines: Math.max(lines, Math.ceil((end - start) / COLUMNS)),
      isCut,
    });
    start = end;
  }
  return found;
}

/** An element with a text that can be long. */
export function longText(text) {
  const shown = blocks(text).map((block) =>
    el('span', { class: block.isCut ? 'block cut' : 'block', '--lines': block.lines }, block.text),
  );
  return el('pre', { class: 'value', tabindex: 0, 'aria-label': 'Value' }, shown);
}
