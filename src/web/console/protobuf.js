// Protobuf messages without their schema, in the form that `protoc --decode_raw` prints.
//
// The encoding has no marker. So any bytes that parse to their end count as a message.

const FIELD_NUMBER_MAX = 2n ** 29n - 1n
// Deeper messages are shown as bytes, so that a record cannot exhaust the stack.
const DEPTH_MAX = 20
const WIRE_TYPES = { VARINT: 0n, FIXED64: 1n, BYTES: 2n, FIXED32: 5n }

class Malformed extends Error {}

class Reader {
  /** @param {Uint8Array} bytes */
  constructor(bytes) {
    this.bytes = bytes
    this.position = 0
  }

  get left() {
    return this.bytes.length - this.position
  }

  /** @param {number} length */
  take(length) {
    if (length > this.left) throw new Malformed()
    this.position += length
    return this.bytes.subarray(this.position - length, this.position)
  }

  varint() {
    let number = 0n
    for (let shift = 0n; shift < 64n && this.left > 0; shift += 7n) {
      const byte = this.bytes[this.position++]
      number |= BigInt(byte & 0x7f) << shift
      if (byte < 0x80) return BigInt.asUintN(64, number)
    }
    throw new Malformed()
  }
}

/**
 * Returns bytes as text, or null if they are not UTF-8.
 * @param {Uint8Array} bytes
 */
export function utf8(bytes) {
  try {
    return new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(bytes)
  } catch {
    return null
  }
}

/**
 * Returns the text of a message, or null if the bytes are no message.
 * @param {Uint8Array} bytes
 */
export function decodeRaw(bytes) {
  return orNull(() => {
    const reader = new Reader(bytes)
    // No message begins with a zero byte, because fields are numbered from 1.
    if (bytes[0] === 0) skipConfluentHeader(reader)
    return readMessage(reader, 0).join('\n')
  })
}

/** @type {<T>(read: () => T) => T | null} */
function orNull(read) {
  try {
    return read()
  } catch (error) {
    if (error instanceof Malformed) return null
    throw error
  }
}

/**
 * Confluent's serializers write a zero byte, the id of the schema, and a list of indexes that
 * select a message in the schema. The length of the list is a zigzag varint.
 * @param {Reader} reader
 */
function skipConfluentHeader(reader) {
  reader.take(5)
  const length = reader.varint()
  if (length % 2n === 1n) throw new Malformed()
  for (let n = 0n; n < length / 2n; n++) reader.varint()
}

/** @type {(reader: Reader, depth: number) => string[]} */
function readMessage(reader, depth) {
  const fields = []
  do {
    fields.push(readField(reader, depth))
  } while (reader.left > 0)
  return fields.flat()
}

/** @type {(reader: Reader, depth: number) => string[]} */
function readField(reader, depth) {
  const tag = reader.varint()
  const number = tag >> 3n
  if (number === 0n || number > FIELD_NUMBER_MAX) throw new Malformed()
  switch (tag & 7n) {
    case WIRE_TYPES.VARINT: return [`${number}: ${reader.varint()}`]
    case WIRE_TYPES.FIXED64: return [`${number}: 0x${reader.take(8).toReversed().toHex()}`]
    case WIRE_TYPES.FIXED32: return [`${number}: 0x${reader.take(4).toReversed().toHex()}`]
    case WIRE_TYPES.BYTES: return showBytes(number, reader.take(Number(reader.varint())), depth)
    default: throw new Malformed()
  }
}

/**
 * Returns the lines of a field that is a string, a message or bytes.
 * @type {(number: bigint, bytes: Uint8Array, depth: number) => string[]}
 */
function showBytes(number, bytes, depth) {
  const text = utf8(bytes)
  // Unlike protoc, prefer text: many short words, such as "hi", are also valid messages.
  const isPlain = text !== null && !/\p{Cc}/u.test(text)
  if (!isPlain && depth < DEPTH_MAX) {
    const lines = orNull(() => readMessage(new Reader(bytes), depth + 1))
    if (lines) return [`${number} {`, ...lines.map(line => `  ${line}`), '}']
  }
  const escaped = text === null
    ? Array.from(bytes, byte => String.fromCharCode(byte)).join('').replace(/[^ -~]|["\\]/g, escape)
    : text.replace(/[\p{Cc}"\\]/gu, escape)
  return [`${number}: "${escaped}"`]
}

/** @type {Record<string, string>} */
const ESCAPES = { '\n': '\\n', '\r': '\\r', '\t': '\\t', '"': '\\"', '\\': '\\\\' }
/** @param {string} character */
const escape = character =>
  ESCAPES[character] ?? `\\${character.charCodeAt(0).toString(8).padStart(3, '0')}`
