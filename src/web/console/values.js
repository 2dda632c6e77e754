// Records, and the formats in which their bytes can be shown.
//
// Bytes do not say what they are, and many that parse as Protobuf are something else. So the
// default is always a format that shows each byte, or JSON. Only the user chooses another one.

import { decodeRaw, utf8 } from './protobuf.js'
import { indent, sum } from './text.js'

/**
 * @typedef {Uint8Array<ArrayBuffer>} Bytes
 * @typedef {{topic: string, partition: number, offset: number}} Place
 * @typedef {'JSON' | 'Text' | 'Latin-1' | 'Protobuf' | 'Hex'} Format
 *
 * @typedef {object} Content
 * @property {Bytes | null} key
 * @property {Bytes | null} value
 * @property {{name: string, value: Bytes | null}[]} headers
 * @property {number | null} eventTimeMs
 *
 * @typedef {Place & Content & {appendTimeMs: number}} StoredRecord
 *
 * @typedef {string | {hex: string} | null} Field
 * @typedef {Place & {key: Field, value: Field, headers: {name: string, value: Field}[],
 *   schema_id?: number, append_time: string, event_time_ms: number | null}} Line
 */

// The number of bytes that the line of a table shows.
const LINE_BYTES = 300
// Confluent's serializers write a zero byte and the id of a schema before each value.
const SCHEMA_HEADER_BYTES = 5
// The characters that cannot be seen, except for white space.
const CONTROL = /[\p{Cc}--[\t\n\r]]/v

/** @param {string} text */
export const toBytes = text => new TextEncoder().encode(text)

/** @param {Place} place */
export const idOf = ({ topic, partition, offset }) => `${topic}/${partition}@${offset}`

/** @param {Content} record */
export const sizeOf = ({ key, value, headers }) => (key?.length ?? 0) + (value?.length ?? 0)
  + sum(headers, header => header.name.length + (header.value?.length ?? 0))

/**
 * Converts a line of `GET /topics/NAME`.
 * @param {Line} line
 * @returns {StoredRecord}
 */
export function recordOfLine({ topic, partition, offset, ...line }) {
  /** @param {Field} field */
  const bytesOf = field =>
    typeof field === 'string' ? toBytes(field) : field && Uint8Array.fromHex(field.hex)
  let value = bytesOf(line.value)
  if (value && line.schema_id !== undefined) {
    // The node has removed the header, which belongs to the raw value.
    const whole = new Uint8Array(SCHEMA_HEADER_BYTES + value.length)
    new DataView(whole.buffer).setUint32(1, line.schema_id)
    whole.set(value, SCHEMA_HEADER_BYTES)
    value = whole
  }
  return {
    topic, partition, offset, value,
    key: bytesOf(line.key),
    headers: line.headers.map(({ name, value }) => ({ name, value: bytesOf(value) })),
    appendTimeMs: Date.parse(line.append_time),
    eventTimeMs: line.event_time_ms,
  }
}

/**
 * Converts a LogRecord in the response of a call.
 * @param {{key?: string, value?: string, headers: {name: string, value?: string}[],
 *   event_time_ms?: number | string}} record
 * @returns {Content}
 */
export function contentOf({ key, value, headers, event_time_ms }) {
  /** @param {string} [base64] */
  const bytesOf = base64 => base64 === undefined ? null : Uint8Array.fromBase64(base64)
  return {
    key: bytesOf(key),
    value: bytesOf(value),
    headers: headers.map(({ name, value }) => ({ name, value: bytesOf(value) })),
    eventTimeMs: event_time_ms === undefined ? null : Number(event_time_ms),
  }
}

/**
 * Remembers the results of a function, because the page is drawn often and values can be large.
 * @template T
 * @param {(bytes: Bytes) => T} compute
 * @returns {(bytes: Bytes) => T}
 */
function cached(compute) {
  const results = new WeakMap()
  return bytes => {
    if (!results.has(bytes)) results.set(bytes, compute(bytes))
    return results.get(bytes)
  }
}

const decoded = cached(utf8)

/** Returns the bytes as text, or null if they are not UTF-8 or have control characters. */
export const plainText = cached(bytes => {
  const text = decoded(bytes)
  return text === null || CONTROL.test(text) ? null : text
})

/**
 * Returns the id of the schema if the bytes begin like Confluent's header, and otherwise null.
 * @param {Bytes} bytes
 */
function schemaIdOf(bytes) {
  if (bytes.length <= SCHEMA_HEADER_BYTES || bytes[0] !== 0) return null
  return new DataView(bytes.buffer, bytes.byteOffset).getUint32(1) || null
}

/** Returns the text of a JSON object or array, without a schema's header. */
const json = cached(bytes => {
  const text = plainText(schemaIdOf(bytes) ? bytes.subarray(SCHEMA_HEADER_BYTES) : bytes)
  if (text === null || !/^\s*[[{]/.test(text)) return null
  try {
    JSON.parse(text)
    return text
  } catch {
    return null
  }
})

const indented = cached(bytes => {
  try {
    return indent(json(bytes) ?? '')
  } catch {
    // With very deep nesting, the indentation exceeds the maximum length of a string.
    return json(bytes) ?? ''
  }
})

const protobuf = cached(decodeRaw)

/** @param {Bytes} bytes */
const latin1 = bytes => Array.from(bytes, byte => String.fromCharCode(byte)).join('')

/** @param {Iterable<number>} bytes */
const spell = bytes => [...bytes].map(byte => `\\x${byte.toString(16).padStart(2, '0')}`).join('')

/**
 * Returns the first `limit` bytes as text, with escapes like `\xe9` for those that are not text.
 * @type {(bytes: Bytes, limit: number, isLatin1?: boolean) => string}
 */
function escaped(bytes, limit, isLatin1 = false) {
  const text = decoded(bytes)?.slice(0, limit)
  const unwanted = text !== undefined || isLatin1 ? /[\p{Cc}--[\t\n]]/gv : /[^\t\n -~]/g
  return (text ?? latin1(bytes.subarray(0, limit))).replaceAll('\\', '\\\\').replace(unwanted,
    character => spell(text === undefined ? [character.charCodeAt(0)] : toBytes(character)))
}

/** @type {Record<Format, (bytes: Bytes) => boolean>} */
const APPLIES = {
  'JSON': bytes => json(bytes) !== null,
  'Text': () => true,
  'Latin-1': bytes => decoded(bytes) === null,
  'Protobuf': bytes => protobuf(bytes) !== null,
  'Hex': () => true,
}

/** @param {Bytes} bytes */
export const formatsOf = bytes =>
  /** @type {Format[]} */ (Object.keys(APPLIES)).filter(format => APPLIES[format](bytes))

/**
 * Returns the format that the user has chosen if the bytes allow it, and otherwise the default.
 * @type {(bytes: Bytes, chosen?: Format) => Format}
 */
export function formatOf(bytes, chosen) {
  if (chosen && APPLIES[chosen](bytes)) return chosen
  if (json(bytes) !== null) return 'JSON'
  if (plainText(bytes) !== null) return 'Text'
  const sample = decoded(bytes)?.slice(0, LINE_BYTES)
    ?? latin1(bytes.subarray(0, LINE_BYTES)).replace(/[^ -~]/g, '\0')
  const isMostlyText = sample.replace(/\p{Cc}/gu, '').length > sample.length * 0.6
  return isMostlyText ? 'Text' : 'Hex'
}

/**
 * Returns bytes in a format that they allow. `isCut` is true if the text omits those after `limit`.
 * @type {(bytes: Bytes, format: Format, limit?: number) => {text: string, isCut: boolean}}
 */
export function render(bytes, format, limit = Infinity) {
  /** @param {string} text */
  const cut = text => ({ text: text.slice(0, limit), isCut: text.length > limit })
  const isCut = bytes.length > limit
  if (format === 'JSON') return cut(indented(bytes))
  if (format === 'Protobuf') return cut(protobuf(bytes) ?? '')
  if (format === 'Latin-1') return { text: escaped(bytes, limit, true), isCut }
  if (format === 'Hex') {
    return { text: bytes.subarray(0, limit).toHex().replace(/..(?!$)/g, '$& '), isCut }
  }
  const plain = plainText(bytes)
  if (plain !== null) return cut(plain)
  return { text: escaped(bytes, limit), isCut: (decoded(bytes) ?? bytes).length > limit }
}

/**
 * Returns the beginning of the bytes, for the line of a table.
 * @type {(bytes: Bytes, format: Format) => string}
 */
export function lineOf(bytes, format) {
  const whole = format === 'JSON' ? json(bytes) : null
  const { text, isCut } = whole
    ? { text: whole.slice(0, LINE_BYTES), isCut: whole.length > LINE_BYTES }
    : render(bytes, format, LINE_BYTES)
  return text.replace(/\n */g, ' ') + (isCut ? '…' : '')
}

/**
 * Returns the name of the format, unless the text in that format is simply what was stored.
 * @type {(bytes: Bytes, format: Format) => string | null}
 */
export function labelOf(bytes, format) {
  if (format === 'Text') return plainText(bytes) === null ? 'escaped' : null
  return format === 'JSON' ? null : format.toLowerCase()
}

/**
 * Names the schema of a value. Other bytes can begin in the same way, unless JSON follows.
 * @param {Bytes} value
 */
export function schemaOf(value) {
  const id = schemaIdOf(value)
  if (id === null) return null
  return json(value) === null ? `possibly schema id ${id}` : `schema id ${id}`
}
