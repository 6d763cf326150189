// Shows values in different formats.

import { hexTable, toText } from './bytes.js';
import * as json from './json.js';
import * as kubernetes from './kubernetes.js';

/** The formats and their names, in the order in which the page offers them. */
export const FORMATS = { json: 'JSON', kubernetes: 'Kubernetes', text: 'Text', hex: 'Hex' };

/** Control characters that texts do not have. */
const BINARY = /[^\P{Cc}\n\t\r\x1b]/u;

/**
 * The formats in which a value can be shown, as a map from the format to a function that returns
 * the text. The first format suits the value best.
 */
export function formats(bytes) {
  const found = new Map();
  const text = toText(bytes);
  if (kubernetes.isObject(bytes)) {
    const described = kubernetes.describe(bytes);
    if (described !== null) found.set('kubernetes', () => described);
  }
  if (text !== null && /^\s*[{[]/.test(text) && json.mistake(text) === null) {
    found.set('json', () => json.format(text));
  }
  const isBinary = text === null || BINARY.test(text);
  if (isBinary) found.set('hex', () => hexTable(bytes));
  if (text !== null) found.set('text', () => text);
  if (!isBinary) found.set('hex', () => hexTable(bytes));
  return found;
}

/**
 * The texts of two values in the same format, so that a diff compares them. `null` stands for a
 * missing value.
 */
export function comparable(old, next) {
  const [before, after] = [old, next].map((bytes) => (bytes ? formats(bytes) : null));
  if (!before || !after) {
    const only = before ?? after;
    const format = only?.keys().next().value ?? 'text';
    const show = (shown) => shown?.get(format)() ?? '';
    return { format, before: show(before), after: show(after) };
  }
  const format = [...before.keys()].find((name) => after.has(name));
  return { format, before: before.get(format)(), after: after.get(format)() };
}
