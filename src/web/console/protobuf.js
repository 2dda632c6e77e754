// Protobuf messages without their schema, in the form that `protoc --decode_raw` prints.
//
// The encoding has no marker. So any bytes that parse to their end count as a message.

const FIELD_NUMBER_MAX = 2n ** 29n - 1n
// Deeper messages are shown as bytes, so that a record cannot exhaust the stack.
const DEPTH_MAX = 20
const WIRE_TYPES = { VARINT: 0n, FIXED64: 1n, BYTES: 2n, FIXED32: 5n }

class Malformed extends Error {}

class Reader {
  constructor(bytes) {
    this.bytes = bytes
    this.position = 0
  }

  get left() {
    return this.bytes.length - this.position
  }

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

export const hex = bytes => Array.from(bytes, byte => byte.toString(16).padStart(2, '0')).join('')

// Returns bytes as text, or null if they are not UTF-8.
export function utf8(bytes) {
  try {
    return new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(bytes)
  } catch {
    return null
  }
}

// Returns the lines of a message and the id of its schema, or null if the bytes are no message.
export function decodeRaw(bytes) {
  return orNull(() => {
    const reader = new Reader(bytes)
    // No message begins with a zero byte, because fields are numbered from 1.
    const schemaId = bytes[0] === 0 ? readConfluentHeader(reader) : undefined
    return { schemaId, lines: readMessage(reader, 0) }
  })
}

function orNull(read) {
  try {
    return read()
  } catch (error) {
    if (error instanceof Malformed) return null
    throw error
  }
}

// Returns the id of the schema. Confluent's serializers write a zero byte, the id, and a list of
// indexes that select a message in the schema. The length of the list is a zigzag varint.
function readConfluentHeader(reader) {
  const schemaId = reader.take(5).reduce((id, byte) => id * 256 + byte, 0)
  const length = reader.varint()
  if (length % 2n === 1n) throw new Malformed()
  for (let n = 0n; n < length / 2n; n++) reader.varint()
  return schemaId
}

function readMessage(reader, depth) {
  const fields = []
  do {
    fields.push(readField(reader, depth))
  } while (reader.left > 0)
  return fields.flat()
}

function readField(reader, depth) {
  const tag = reader.varint()
  const number = tag >> 3n
  if (number === 0n || number > FIELD_NUMBER_MAX) throw new Malformed()
  switch (tag & 7n) {
    case WIRE_TYPES.VARINT: return [`${number}: ${reader.varint()}`]
    case WIRE_TYPES.FIXED64: return [`${number}: 0x${hex(reader.take(8).toReversed())}`]
    case WIRE_TYPES.FIXED32: return [`${number}: 0x${hex(reader.take(4).toReversed())}`]
    case WIRE_TYPES.BYTES: return showBytes(number, reader.take(Number(reader.varint())), depth)
    default: throw new Malformed()
  }
}

// Returns the lines of a field that is a string, a message or bytes.
function showBytes(number, bytes, depth) {
  const text = utf8(bytes)
  // Unlike protoc, prefer text: many short words, such as "hi", are also valid messages.
  const isPlain = text !== null && !/[\0-\x1f]/.test(text)
  if (!isPlain && depth < DEPTH_MAX) {
    const lines = orNull(() => readMessage(new Reader(bytes), depth + 1))
    if (lines) return [`${number} {`, ...lines.map(line => `  ${line}`), '}']
  }
  const escaped = text === null
    ? Array.from(bytes, byte => String.fromCharCode(byte)).join('').replace(/[^ -~]|["\\]/g, escape)
    : text.replace(/[\0-\x1f\x7f"\\]/g, escape)
  return [`${number}: "${escaped}"`]
}

const ESCAPES = { '\n': '\\n', '\r': '\\r', '\t': '\\t', '"': '\\"', '\\': '\\\\' }
const escape = character =>
  ESCAPES[character] ?? `\\${character.charCodeAt(0).toString(8).padStart(3, '0')}`
