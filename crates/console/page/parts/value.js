// Shows values in different formats.

import { hexTable, toArray, toText } from './bytes.js';
import * as json from './json.js';

/** The formats and their names, in the order in which the page offers them. */
export const FORMATS = { json: 'JSON', kubernetes: 'Kubernetes', text: 'Text', hex: 'Hex' };

/** Control characters that texts do not have. */
const BINARY = /[^\P{Cc}\n\t\r\x1b]/u;

/** Whether Kubernetes has stored this value in its own binary format. */
export const isObject = (bytes) => bytes.startsWith('k8s\0');

/** The cipher of a value that Kubernetes has encrypted, as in `k8s:enc:aescbc:v1:key1:`. */
export const encryption = (bytes) => /^k8s:enc:([^:]+):/.exec(bytes.slice(0, 64))?.[1];

/** Maximum time for the text of an object. */
const PATIENCE_MS = 15_000;

/**
 * Asks for the text of an object of Kubernetes, which `conclave get` shows too. The text is empty
 * if the object is damaged or the node does not answer. The page then shows the bytes.
 */
async function describe(bytes) {
  try {
    const response = await fetch('kubernetes', {
      method: 'POST',
      headers: { 'Content-Type': 'application/octet-stream' },
      body: toArray(bytes),
      signal: AbortSignal.timeout(PATIENCE_MS),
    });
    return response.ok ? await response.text() : '';
  } catch {
    return '';
  }
}

/**
 * The formats in which a value can be shown, as a map from the format to a function that returns
 * the text. The first format suits the value best.
 */
export async function formats(bytes) {
  const found = new Map();
  const text = toText(bytes);
  const described = isObject(bytes) && (await describe(bytes));
  if (described) found.set('kubernetes', () => described);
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
export async function comparable(old, next) {
  const [before, after] = await Promise.all(
    [old, next].map((bytes) => (bytes ? formats(bytes) : null)),
  );
  if (!before || !after) {
    const only = before ?? after;
    const format = only?.keys().next().value ?? 'text';
    const show = (shown) => shown?.get(format)() ?? '';
    return { format, before: show(before), after: show(after) };
  }
  const format = [...before.keys()].find((name) => after.has(name));
  return { format, before: before.get(format)(), after: after.get(format)() };
}
