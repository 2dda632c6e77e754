// Keys and values of records as text. The node sends UTF-8 as a string, and other bytes as `{hex}`.

import { decodeRaw, hex, utf8 } from './protobuf.js'
import { indent } from './text.js'

// Small Protobuf messages are often valid UTF-8. Their control characters tell them from text,
// which has only white space and the escape character of terminal colors.
const CONTROL = /[\0-\x08\x0b\x0c\x0e-\x1a\x1c-\x1f]/

export const isText = value => typeof value === 'string' && !CONTROL.test(value)

const bytesOf = value => value.hex
  ? Uint8Array.from(value.hex.match(/../g), pair => parseInt(pair, 16))
  : new TextEncoder().encode(value)

// Returns text as it is, and other bytes as hexadecimal digits.
export function textOf(value) {
  if (value === null) return ''
  return isText(value) ? value : value.hex ?? hex(bytesOf(value))
}

// Converts bytes in the response of a call. Like the node, leaves out a schema id before JSON.
export function fromBase64(base64 = '') {
  const binary = atob(base64).replace(/^\0[^]{4}(?=[[{][^]*[\]}]\s*$)/, '')
  const bytes = Uint8Array.from(binary, byte => byte.charCodeAt(0))
  return utf8(bytes) ?? { hex: hex(bytes) }
}

// Returns a value in one `line`, a function for its `full` text, and the `format` of binary values.
export function describeValue(value) {
  const isBinary = value !== null && !isText(value)
  const message = isBinary && decodeRaw(bytesOf(value))
  if (message) {
    const { lines, schemaId } = message
    const line = lines.map(line => line.trimStart()).join(' ')
    return { line, full: () => lines.join('\n'), format: 'Protobuf', schemaId }
  }
  const line = textOf(value)
  if (isBinary) return { line, full: () => line, format: 'hexadecimal' }
  return { line, full: () => indent(line) }
}
