// Keys and values are *byte strings*: JavaScript strings in which each character is one byte.
// Byte strings compare in the same order as the keys in a store.
//
// To show a key, the page uses a notation that is unambiguous and that people can also type:
// readable text stays as it is, and everything invisible becomes an escape such as `\n` or `\xff`.

const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });
const encoder = new TextEncoder();

const PLAIN = /^[\x21-\x5b\x5d-\x7e]*$/;
// Control characters, separators, characters without width, and characters that change the
// direction of text. They could make two different keys look the same.
const INVISIBLE = /[\p{Cc}\p{Cf}\p{Co}\p{Cn}\p{Zl}\p{Zp}\\]|(?! )\p{Zs}/gu;
const SHORT = { '\\': '\\\\', '\n': '\\n', '\r': '\\r', '\t': '\\t' };
const LONG = { n: '\n', r: '\r', t: '\t', '\\': '\\' };
/**
 * Number of bytes that are converted by one call, because a call has a limited number of arguments.
 */
const STEP = 0x8000;

/** The byte string of an array of bytes. */
export function fromArray(array) {
  const parts = [];
  for (let at = 0; at < array.length; at += STEP) {
    parts.push(String.fromCharCode(...array.subarray(at, at + STEP)));
  }
  return parts.join('');
}

/** The bytes of a byte string. */
export function toArray(bytes) {
  const array = new Uint8Array(bytes.length);
  for (let at = 0; at < bytes.length; at += 1) array[at] = bytes.charCodeAt(at);
  return array;
}

/** Decodes the base64 of the JSON gateway, which leaves out empty fields. */
export const fromBase64 = (text) => atob(text ?? '');
export const toBase64 = (bytes) => btoa(bytes);

/** The UTF-8 encoding of a text. */
export const fromText = (text) => fromArray(encoder.encode(text));

/** The text of UTF-8 bytes, or `null` if the bytes are not valid UTF-8. */
export function toText(bytes) {
  try {
    return decoder.decode(toArray(bytes));
  } catch {
    return null;
  }
}

const hex = (number, digits) => number.toString(16).padStart(digits, '0');
const HEX = Array.from({ length: 256 }, (_, byte) => hex(byte, 2));

const escapeInvisible = (text) =>
  text.replace(INVISIBLE, (found) => SHORT[found] ?? `\\u{${hex(found.codePointAt(0), 1)}}`);

/** Shows a byte string in one line. `parse` reads the result. */
export function show(bytes) {
  if (PLAIN.test(bytes)) return bytes;
  return escapeAll(bytes).replace(/^ | $/g, '\\x20');
}

function escapeAll(bytes) {
  const text = toText(bytes);
  if (text !== null) return escapeInvisible(text);
  let shown = '';
  for (let at = 0; at < bytes.length;) {
    const first = bytes.charCodeAt(at);
    const length = first < 0xc0 ? 1 : first < 0xe0 ? 2 : first < 0xf0 ? 3 : 4;
    const character = toText(bytes.slice(at, at + length));
    shown += character === null ? `\\x${HEX[first]}` : escapeInvisible(character);
    at += character === null ? 1 : length;
  }
  return shown;
}

/** Reads the notation of `show`. A backslash that begins no escape stands for itself. */
export function parse(notation) {
  const escapes = /\\(?:x([0-9a-f]{2})|u\{([0-9a-f]{1,6})\}|([nrt\\]))/gi;
  let bytes = '';
  let end = 0;
  for (const found of notation.matchAll(escapes)) {
    const [escape, byte, point, letter] = found;
    const code = parseInt(point, 16);
    if (code > 0x10ffff) continue;
    bytes += fromText(notation.slice(end, found.index));
    if (byte) bytes += String.fromCharCode(parseInt(byte, 16));
    else bytes += fromText(point ? String.fromCodePoint(code) : LONG[letter.toLowerCase()]);
    end = found.index + escape.length;
  }
  return bytes + fromText(notation.slice(end));
}

/** The end of the range of all keys with a prefix. A zero byte stands for the end of the store. */
export function prefixEnd(prefix) {
  let end = prefix;
  while (end.endsWith('\xff')) end = end.slice(0, -1);
  if (!end) return '\0';
  return end.slice(0, -1) + String.fromCharCode(end.charCodeAt(end.length - 1) + 1);
}

const DIGITS = toArray('0123456789abcdef');
const [SPACE, LINE_END, DOT] = toArray(' \n.');
const ROW = 16;
/** The columns of the hexadecimal table: the offset, two groups of eight bytes, and the text. */
const OFFSET_DIGITS = 6;
const BYTES_AT = OFFSET_DIGITS + 2;
const TEXT_AT = BYTES_AT + 3 * ROW + 2;

/**
 * A hexadecimal table: offset, 16 bytes, and the same bytes as ASCII. It is built as an array of
 * characters, because joining millions of short strings takes seconds.
 */
export function hexTable(bytes) {
  const rows = Math.ceil(bytes.length / ROW);
  const table = new Uint8Array(rows * (TEXT_AT + ROW + 1)).fill(SPACE);
  let end = 0;
  for (let row = 0; row < rows; row += 1) {
    const start = end;
    for (let digit = 0; digit < OFFSET_DIGITS; digit += 1) {
      table[start + digit] = DIGITS[((row * ROW) >> (4 * (OFFSET_DIGITS - 1 - digit))) & 15];
    }
    const length = Math.min(ROW, bytes.length - row * ROW);
    for (let at = 0; at < length; at += 1) {
      const byte = bytes.charCodeAt(row * ROW + at);
      const column = start + BYTES_AT + 3 * at + (at < ROW / 2 ? 0 : 1);
      table[column] = DIGITS[byte >> 4];
      table[column + 1] = DIGITS[byte & 15];
      table[start + TEXT_AT + at] = byte < 0x20 || byte > 0x7e ? DOT : byte;
    }
    end = start + TEXT_AT + length;
    table[end] = LINE_END;
    end += 1;
  }
  return decoder.decode(table.subarray(0, Math.max(0, end - 1)));
}
