// Shows the differences between two values. The signs `+` and `-` are text, so the differences are
// readable without colours.

import { el } from './dom.js';
import { diff } from './diff.js';
import { some } from './units.js';
import { comparable } from './value.js';

/** Number of equal lines around each difference. */
const CONTEXT = 3;
/** Maximum number of lines that are shown. */
const LINES_MAX = 2_000;
/** Characters of a long line that are shown on each side of its difference. */
const AROUND = 80;
const LINE_MAX = 1_000;

/** Splits two lines into an equal beginning, the different middles, and an equal end. */
function split(a, b) {
  let start = 0;
  const least = Math.min(a.length, b.length);
  while (start < least && a[start] === b[start]) start += 1;
  let end = 0;
  while (end < least - start && a[a.length - 1 - end] === b[b.length - 1 - end]) end += 1;
  return [a, b].map((text) => [
    text.slice(0, start),
    text.slice(start, text.length - end),
    text.slice(text.length - end),
  ]);
}

const skipped = (characters) => el('i', null, ` … ${some(characters, 'character')} … `);

/** Shortens a text, and keeps its end, its beginning or both. */
function shorten(text, head, tail) {
  if (text.length <= head + tail + 40) return text;
  return [text.slice(0, head), skipped(text.length - head - tail), tail ? text.slice(-tail) : ''];
}

/** The names of the formats inside a sentence. */
const NAMES = {
  json: 'JSON',
  kubernetes: 'Kubernetes objects',
  text: 'text',
  hex: 'hexadecimal bytes',
};

const line = (sign, ...content) => {
  const kind = { '+': 'added', '-': 'removed' }[sign] ?? 'same';
  return el('span', { class: `change ${kind}` }, el('b', null, `${sign} `), ...content, '\n');
};

/** A removed line and the added line that replaces it. The different parts are marked. */
function replaced(old, next) {
  return split(old, next).map(([start, middle, end], at) =>
    line(
      at ? '+' : '-',
      shorten(start, 0, start.length > LINE_MAX ? AROUND : start.length),
      middle && el('mark', null, shorten(middle, LINE_MAX, 0)),
      shorten(end, end.length > LINE_MAX ? AROUND : end.length, 0),
    ),
  );
}

/** The lines of a block of differences. Removed and added lines form pairs if there are as many. */
function block(lines) {
  const removed = lines.filter(({ sign }) => sign === '-');
  const added = lines.filter(({ sign }) => sign === '+');
  if (removed.length !== added.length) {
    return lines.map(({ sign, text }) => line(sign, shorten(text, LINE_MAX, 0)));
  }
  const pairs = removed.map(({ text }, at) => replaced(text, added[at].text));
  return [...pairs.map(([old]) => old), ...pairs.map(([, next]) => next)];
}

function render(lines) {
  const shown = [];
  for (let at = 0; at < lines.length && shown.length < LINES_MAX;) {
    const isSame = lines[at].sign === ' ';
    let end = at;
    while (end < lines.length && (lines[end].sign === ' ') === isSame) end += 1;
    if (!isSame) {
      shown.push(...block(lines.slice(at, Math.min(end, at + LINES_MAX))));
    } else {
      const head = at === 0 ? 0 : CONTEXT;
      const tail = end === lines.length ? 0 : CONTEXT;
      const same = lines.slice(at, end).map(({ text }) => text);
      const hidden = same.length - head - tail;
      const show = (texts) => texts.map((text) => line(' ', shorten(text, LINE_MAX, 0)));
      if (hidden > 1) {
        shown.push(...show(same.slice(0, head)));
        shown.push(el('span', { class: 'change hidden' }, `  … ${some(hidden, 'equal line')} …\n`));
        shown.push(...show(same.slice(same.length - tail)));
      } else {
        shown.push(...show(same));
      }
    }
    at = end;
  }
  if (shown.length >= LINES_MAX) shown.push(line(' ', '… The other lines are not shown.'));
  return shown;
}

/** The differences between two byte strings. `null` stands for a missing value. */
export async function changes(old, next) {
  if (old === next) {
    return el('p', { class: 'changes empty' }, 'Both values are equal.');
  }
  const { format, before, after } = await comparable(old, next);
  const lines = diff(before, after);
  const [removed, added] = ['-', '+'].map(
    (sign) => lines.filter((found) => found.sign === sign).length,
  );
  const summary =
    removed + added
      ? `${some(removed, 'line')} removed, ${some(added, 'line')} added, compared as ${NAMES[format]}.`
      : old === null || next === null
        ? 'One of the values is empty, and the other is missing.'
        : `Compared as ${NAMES[format]}, both values look the same. They differ only in bytes that this format does not show, for example spaces.`;
  return el(
    'div',
    { class: 'changes' },
    el('p', null, summary),
    removed + added > 0 && el('pre', { tabindex: 0, 'aria-label': 'Differences' }, render(lines)),
  );
}
