// Reads protobuf messages without their schema. The result has numbers instead of field names.

import { toText } from './bytes.js';

const VARINT = 0;
const FIXED64 = 1;
const BYTES = 2;
const FIXED32 = 5;
/** Messages are nested less deeply than this. Deeper bytes are shown as bytes. */
const DEPTH_MAX = 24;

function varint(bytes, from) {
  let value = 0n;
  for (let at = from, shift = 0n; at < bytes.length && shift < 70n; at += 1, shift += 7n) {
    const byte = bytes.charCodeAt(at);
    value |= BigInt(byte & 0x7f) << shift;
    if (byte < 0x80) return [value, at + 1];
  }
  return null;
}

/**
 * The fields of a message as `[{ number, wire, value }]`, or `null` if the bytes are no message.
 */
export function fields(bytes) {
  const found = [];
  for (let at = 0; at < bytes.length;) {
    const tag = varint(bytes, at);
    if (!tag || tag[0] < 8n || tag[0] > 0xffffffffn) return null;
    const [number, wire] = [Number(tag[0] >> 3n), Number(tag[0] & 7n)];
    let value;
    let end;
    if (wire === VARINT) {
      const read = varint(bytes, tag[1]);
      if (!read) return null;
      [value, end] = read;
    } else if (wire === BYTES) {
      const length = varint(bytes, tag[1]);
      if (!length) return null;
      end = length[1] + Number(length[0]);
      value = bytes.slice(length[1], end);
    } else if (wire === FIXED64 || wire === FIXED32) {
      end = tag[1] + (wire === FIXED64 ? 8 : 4);
      value = bytes.slice(tag[1], end);
    } else {
      return null;
    }
    if (end > bytes.length) return null;
    found.push({ number, wire, value });
    at = end;
  }
  return found;
}

/** The value of the last field with this number, or `undefined`. */
export const field = (message, number) =>
  message.findLast((found) => found.number === number)?.value;

/** The values of all fields with this number. */
export const repeated = (message, number) =>
  message.filter((found) => found.number === number).map((found) => found.value);

const quoted = (text) => JSON.stringify(text);

/**
 * Guesses what a field holds. Texts and messages have the same encoding, so the guess can be wrong:
 * bytes that are readable text count as text, unless they begin like the first field of a message.
 */
function guess(bytes, depth) {
  const text = toText(bytes);
  const isReadable = text !== null && !/[^\P{Cc}\n\t\r]/u.test(text);
  if (isReadable && !bytes.startsWith('\n')) return text;
  const message = depth < DEPTH_MAX && bytes ? fields(bytes) : null;
  return message ?? (isReadable ? text : null);
}

/** Lists fields as lines of text, for example `4: "web-0"`. */
export function lines(message, indent = '', depth = 0) {
  return message.flatMap(({ number, wire, value }) => {
    const name = `${indent}${number}:`;
    if (wire === VARINT) return [`${name} ${value}`];
    const guessed = wire === BYTES ? guess(value, depth) : null;
    if (typeof guessed === 'string') return [`${name} ${quoted(guessed)}`];
    if (guessed) return [name, ...lines(guessed, `${indent}  `, depth + 1)];
    const hex = Array.from(value, (byte) => byte.charCodeAt(0).toString(16).padStart(2, '0'));
    const shown = hex.slice(0, 32).join(' ');
    return [`${name} <${value.length} bytes: ${shown}${hex.length > 32 ? ' …' : ''}>`];
  });
}
