// The dialog that stores a record.

import { recordsAt } from './address.js'
import { request } from './calls.js'
import { announce, ask } from './dialog.js'
import { h } from './elements.js'
import { topicPath } from './lines.js'
import { page } from './page.js'
import { idOf, plainText } from './values.js'

/**
 * @import { Bytes, Content } from './values.js'
 * @typedef {{key: string, value: string, headers: string}} Draft The texts of the fields.
 */

export const headersField = {
  name: 'headers', label: 'Headers', type: 'area', rows: 2, placeholder: 'name=value',
  hint: 'One header in each line.',
}

/**
 * Returns the names and values in the text of `headersField`. Throws if a line is no header.
 * @param {string} text
 * @returns {[string, string][]}
 */
export const parseHeaders = text => text.split(/\r?\n/).filter(line => line.trim()).map(line => {
  const at = line.indexOf('=')
  if (at < 1) throw new Error(`Write the header “${line}” as name=value.`)
  return [line.slice(0, at), line.slice(at + 1)]
})

/**
 * Returns the texts for the fields, or null if the dialog could not store the record unchanged.
 * @param {Content} record
 * @returns {Draft | null}
 */
export function draftOf(record) {
  /** @type {(bytes: Bytes | null, lost: RegExp) => string | null} */
  const textOf = (bytes, lost) => {
    const text = bytes && plainText(bytes)
    return text === null || lost.test(text) ? null : text
  }
  // An empty field stands for no key. Browsers remove line breaks from that field, and carriage
  // returns from the others.
  const key = record.key === null ? '' : textOf(record.key, /^$|[\r\n]/)
  const value = textOf(record.value, /\r/)
  const lines = []
  for (const header of record.headers) {
    const text = textOf(header.value, /[\r\n]/)
    if (text === null || /^$|[=\r\n]/.test(header.name)) return null
    lines.push(`${header.name}=${text}`)
  }
  return key === null || value === null ? null : { key, value, headers: lines.join('\n') }
}

/**
 * Asks for a record, and stores it.
 * @param {string} topic
 * @param {Draft} [draft]
 * @param {() => void} [onStored]
 */
export const send = (topic, draft, onStored) => ask({
  title: `New record in ${topic}`,
  action: 'Send',
  fields: [
    { name: 'key', label: 'Key', value: draft?.key, placeholder: 'none' },
    { name: 'value', label: 'Value', type: 'area', value: draft?.value,
      when: ({ tombstone }) => !tombstone },
    { ...headersField, value: draft?.headers },
    { name: 'partition', label: 'Partition', type: 'number', min: 0, placeholder: 'by the key' },
    { name: 'tombstone', label: 'Send a tombstone, whose value is null', type: 'checkbox' },
  ],
  run: async ({ key, value, headers = '', partition, tombstone }, attempt) => {
    const parameters = parseHeaders(headers).map(header => ['header', header.join('=')])
    if (key) parameters.push(['key', key])
    if (partition) parameters.push(['partition', partition])
    if (tombstone) parameters.push(['tombstone', 'true'])
    const options = { method: 'POST', body: value, headers: { 'idempotency-key': attempt.key } }
    const stored = await request(topicPath(topic, parameters), options, response => response.json())
    const href = recordsAt(topic, { partition: stored.partition, from: stored.offset })
    announce('Stored the record at ', h('a', { href }, idOf({ topic, ...stored })), '.')
    onStored?.()
    page.draw()
  },
})
