// Shows objects that Kubernetes has stored in its protobuf encoding: the prefix `k8s\0`, followed
// by the message `runtime.Unknown`, which contains the object. The metadata has the same fields in
// all objects. The other fields depend on the kind, so the page shows their numbers.

import { toText } from './bytes.js';
import { field, fields, lines, repeated } from './protobuf.js';

const PREFIX = 'k8s\0';
/** Values that the API server has encrypted, for example `k8s:enc:aescbc:v1:key1:`. */
const ENCRYPTED = /^k8s:enc:([^:]+):/;

/** The fields of `ObjectMeta` that hold text, by number. */
const TEXTS = { 1: 'name', 2: 'generateName', 3: 'namespace', 5: 'uid' };
const MAPS = { 11: 'labels', 12: 'annotations' };

export const isObject = (bytes) => bytes.startsWith(PREFIX);

/** The name of the encryption that the API server has used, or `undefined`. */
export const encryption = (bytes) => ENCRYPTED.exec(bytes.slice(0, 64))?.[1];

const text = (bytes) => toText(bytes ?? '') ?? '';

function time(message) {
  const seconds = field(fields(message) ?? [], 1);
  const date = new Date(Number(seconds ?? 0) * 1000);
  return Number.isNaN(date.getTime()) ? String(seconds) : date.toISOString().replace('.000', '');
}

function metadata(message) {
  const shown = [];
  for (const [number, name] of Object.entries(TEXTS)) {
    const value = text(field(message, Number(number)));
    if (value) shown.push(`  ${name}: ${JSON.stringify(value)}`);
  }
  const generation = field(message, 7);
  if (generation) shown.push(`  generation: ${generation}`);
  for (const [number, name] of [
    [8, 'creationTimestamp'],
    [9, 'deletionTimestamp'],
  ]) {
    const value = field(message, number);
    if (value) shown.push(`  ${name}: ${time(value)}`);
  }
  for (const [number, name] of Object.entries(MAPS)) {
    const entries = repeated(message, Number(number)).map((entry) => fields(entry) ?? []);
    if (entries.length) shown.push(`  ${name}:`);
    for (const entry of entries) {
      const [key, value] = [text(field(entry, 1)), text(field(entry, 2))];
      shown.push(`    ${JSON.stringify(key)}: ${JSON.stringify(value)}`);
    }
  }
  const owners = repeated(message, 13).map((owner) => fields(owner) ?? []);
  if (owners.length) shown.push('  ownerReferences:');
  for (const owner of owners) {
    shown.push(`    - ${text(field(owner, 1))} ${JSON.stringify(text(field(owner, 3)))}`);
  }
  const finalizers = repeated(message, 14).map(text);
  if (finalizers.length) shown.push(`  finalizers: ${JSON.stringify(finalizers)}`);
  return shown;
}

/** The object as text, or `null` if the bytes have another encoding. */
export function describe(bytes) {
  const envelope = isObject(bytes) ? fields(bytes.slice(PREFIX.length)) : null;
  const type = envelope && fields(field(envelope, 1) ?? '');
  const object = type && fields(field(envelope, 2) ?? '');
  if (!object) return null;
  const shown = [`apiVersion: ${text(field(type, 1))}`, `kind: ${text(field(type, 2))}`];
  const meta = fields(field(object, 1) ?? '');
  const hasMetadata = meta?.length > 0 && typeof field(object, 1) === 'string';
  if (hasMetadata) shown.push('metadata:', ...metadata(meta));
  const rest = object.filter(({ number }) => number !== 1 || !hasMetadata);
  if (rest.length) {
    shown.push(
      '',
      '# The names of the other fields are not in the stored value. These are their numbers.',
    );
    shown.push(...lines(rest));
  }
  return shown.join('\n');
}
