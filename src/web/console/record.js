// Tables of records, in which a row opens to show the whole record.

import { button, copyButton, h, table, time, toggle } from './elements.js'
import { size } from './text.js'
import { formatOf, formatsOf, idOf, labelOf, lineOf, render, schemaOf } from './values.js'

/**
 * @import { Bytes, Content, Format, Place } from './values.js'
 *
 * @typedef {{facts: [string, unknown][], actions: unknown[]}} Details What an open row adds.
 *
 * @typedef {object} Row
 * @property {Place} place
 * @property {Content | null} content Null if the record cannot be read.
 * @property {unknown[]} cells Those before the key and the value.
 * @property {() => Details} details
 */

// A longer text would make the page slow, so it appears only on request.
const SHOWN_MAX = 100_000

/** @type {Map<string, Format>} The formats that the user has chosen for the values of topics. */
const chosen = new Map()
/** @type {string | null} The id of the record whose value is shown whatever its length. */
let shownInFull = null

/** @param {string | null} text */
const tag = text => text && h('span.tag', {}, text)

/**
 * Returns bytes as text, behind the name of their format unless they are plain text.
 * @param {Bytes | null} bytes
 * @param {(bytes: Bytes, format: Format) => string} textOf
 * @param {Format} [wanted]
 */
function labelled(bytes, textOf, wanted) {
  if (bytes === null || bytes.length === 0) return tag(bytes ? 'empty' : 'null')
  const format = formatOf(bytes, wanted)
  return [tag(labelOf(bytes, format)), textOf(bytes, format)]
}

/** @param {Bytes | null} bytes */
const field = bytes => h('div.m.field', {},
  labelled(bytes, (bytes, format) => render(bytes, format === 'JSON' ? 'Text' : format).text))

/** @type {(place: Place, value: Bytes, redraw: () => void) => unknown[]} */
function valueView(place, value, redraw) {
  const format = formatOf(value, chosen.get(place.topic))
  const { text, isCut } = render(value, format, shownInFull === idOf(place) ? Infinity : SHOWN_MAX)
  /** @param {Format} format */
  const choice = format => () => {
    // The default for this value need not suit the others.
    if (format === formatOf(value)) chosen.delete(place.topic)
    else chosen.set(place.topic, format)
    redraw()
  }
  const showAll = () => {
    shownInFull = idOf(place)
    redraw()
  }
  const facts = [
    size(value.length),
    schemaOf(value),
    labelOf(value, format) === 'escaped' && 'with escapes for bytes that are not text',
    format === 'Protobuf' && 'by field number, without the schema',
  ]
  return [
    h('div.row', {},
      h('span.formats', { role: 'group', 'aria-label': 'Format' },
        formatsOf(value).map(name => toggle(name, name === format, choice(name)))),
      h('span.dim.grow', {}, facts.filter(Boolean).join(' · ')),
      h('span', { 'data-key': format }, copyButton(() => render(value, format).text)),
      button('Download', () => download(place, value))),
    isCut && h('div.row', {},
      h('span.dim', {}, 'This is only the beginning.'), button('Show all', showAll)),
    h('pre', { 'data-key': format }, text),
  ]
}

/** @type {(place: Place, value: Bytes) => void} */
function download({ topic, partition, offset }, value) {
  const href = URL.createObjectURL(new Blob([value], { type: 'application/octet-stream' }))
  h('a', { href, download: `${topic}-${partition}-${offset}.bin` }).click()
  URL.revokeObjectURL(href)
}

/** @type {(row: Row, redraw: () => void) => HTMLElement} */
function opened({ place, content, details }, redraw) {
  const { facts, actions } = details()
  if (content) {
    const { eventTimeMs, key, headers, value } = content
    facts.push(['Event time', eventTime(eventTimeMs) ?? tag('none')], ['Key', field(key)])
    if (headers.length > 0) {
      facts.push(['Headers', h('dl.headers', {},
        headers.map(({ name, value }) => [h('dt.m', {}, name), h('dd', {}, field(value))]))])
    }
    if (!value?.length) facts.push(['Value', field(value)])
  }
  return h('div.record', {},
    h('div.row', {}, actions),
    h('dl', {}, facts.map(([name, fact]) => [h('dt', {}, name), h('dd', {}, fact)])),
    content?.value?.length ? valueView(place, content.value, redraw) : null)
}

/**
 * A producer can send any number as the event time, also one that no date has.
 * @param {number | null} ms
 */
export function eventTime(ms) {
  if (ms === null) return null
  return Number.isNaN(new Date(ms).getTime()) ? `${ms} ms` : time(ms, 3)
}

/**
 * Returns a table with `columns`, and then a column for the key and one for the value.
 * @param {string[][]} columns
 * @param {Row[]} rows
 * @param {{open: string | null}} state Has the id of the open row, which a click changes.
 * @param {() => void} redraw
 */
export function recordTable(columns, rows, state, redraw) {
  if (rows.length === 0) return h('div')
  /** @param {Row} row */
  const summary = ({ place, content, cells }) => {
    const isOpen = state.open === idOf(place)
    const value = content
      ? [content.value && tag(schemaOf(content.value)),
        labelled(content.value, lineOf, chosen.get(place.topic))]
      : h('i', {}, 'The record is deleted or damaged.')
    return {
      tabindex: 0,
      'aria-selected': `${isOpen}`,
      onclick: () => {
        state.open = isOpen ? null : idOf(place)
        redraw()
      },
      cells: [...cells, content && labelled(content.key, lineOf), value],
    }
  }
  const element = table([...columns, ['Key', 'm k'], ['Value', 'c m']], rows.map(summary))
  const open = rows.find(({ place }) => idOf(place) === state.open)
  if (open) {
    element.querySelector('[aria-selected=true]')?.after(h('tr.opened', { 'data-key': state.open },
      h('td', { colspan: columns.length + 2 }, opened(open, redraw))))
  }
  return h('div.listed', {}, element)
}
