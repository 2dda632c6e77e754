// Elements, and the parts that all screens share.

import { addressOf } from './address.js'
import { HOUR_MS } from './history.js'
import { count, minute, shellCommand, short, time as timeText } from './text.js'

/**
 * @typedef {Node | string | number | false | null | undefined | Contents} Content
 * @typedef {Content[]} Contents
 * @typedef {Record<string, any>} Attributes
 * @typedef {(number | null)[]} Line
 */

const SVG = new Set(['svg', 'path', 'rect', 'title'])
// Longer tables would make the page slow.
const ROWS_MAX = 500
const HANDLERS = ['onclick', 'oninput', 'onsubmit', 'onchange']

/** @param {unknown} value */
const isPresent = value => value !== undefined && value !== null && value !== false

/**
 * Creates an element. `name` can have classes: `span.bad`. Texts are never read as HTML.
 * @param {string} name
 * @param {Attributes} attributes
 * @param {...any} children Nodes, texts and lists of them. Null, undefined and false are left out.
 * @returns {any}
 */
export function h(name, attributes = {}, ...children) {
  const [tag = '', ...classes] = name.split('.')
  const element = SVG.has(tag)
    ? document.createElementNS('http://www.w3.org/2000/svg', tag)
    : document.createElement(tag)
  if (classes.length > 0) element.setAttribute('class', classes.join(' '))
  for (const [key, value] of Object.entries(attributes)) {
    if (key.startsWith('on')) Object.assign(element, { [key]: value })
    else if (isPresent(value)) element.setAttribute(key, value)
  }
  element.append(...children.flat(Infinity).filter(isPresent))
  return element
}

/**
 * Changes the node `from` to look like `to`. The focus, the selection and the text in fields stay,
 * unless the elements have different values of `data-key`.
 * @type {(from: any, to: any) => void}
 */
export function morph(from, to) {
  if (from.nodeName !== to.nodeName || from.dataset?.key !== to.dataset?.key) {
    return from.replaceWith(to)
  }
  if (from.nodeType === Node.TEXT_NODE) {
    if (from.data !== to.data) from.data = to.data
    return
  }
  for (const { name } of [...from.attributes]) {
    if (!to.hasAttribute(name)) from.removeAttribute(name)
  }
  for (const { name, value } of to.attributes) {
    if (from.getAttribute(name) !== value) from.setAttribute(name, value)
  }
  for (const name of HANDLERS) from[name] = to[name]
  const old = [...from.childNodes], next = [...to.childNodes]
  next.forEach((node, n) => old[n] ? morph(old[n], node) : from.append(node))
  old.slice(next.length).forEach(node => node.remove())
}

/** @type {(text: Content, ...path: (string | number)[]) => HTMLElement} */
export const link = (text, ...path) => h('a', { href: addressOf(...path) }, text)

/**
 * Its key keeps `morph` from turning a button into another one under the pointer or the focus.
 * @type {(text: Content, onclick: (event: any) => unknown, kind?: string) => HTMLButtonElement}
 */
export const button = (text, onclick, kind = undefined) => h('button',
  { onclick, class: kind, type: 'button', 'data-key': typeof text === 'string' && text }, text)

/** @type {(text: Content, isOn: boolean, onclick: () => unknown) => HTMLButtonElement} */
export const toggle = (text, isOn, onclick) =>
  h('button', { onclick, type: 'button', 'aria-pressed': `${isOn}` }, text)

/** @param {string | (() => string)} text A function suits a text that is costly to build. */
export const copyButton = text => button('Copy', async event => {
  event.stopPropagation()
  const isCopied = await copy(typeof text === 'string' ? text : text(), event.target)
  event.target.textContent = isCopied ? 'Copied' : 'The browser refuses to copy'
})

/** @type {(text: string, button: HTMLElement) => Promise<boolean>} */
async function copy(text, button) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text).then(() => true, () => false)
  // A page without TLS can copy only a selection. An open dialog allows none outside of itself.
  const selected = h('textarea', {}, ' ')
  selected.oncopy = (/** @type {ClipboardEvent} */ event) => {
    event.clipboardData?.setData('text/plain', text)
    event.preventDefault()
  }
  button.after(selected)
  selected.select()
  const isCopied = document.execCommand('copy')
  selected.remove()
  button.focus()
  return isCopied
}

/**
 * Returns text in which commands look like commands. Remedies and errors end with a command, or
 * have it between backticks.
 * @param {string} text
 */
export const withCommands = text => text.split(/(`[^`]+`|quipu [^;`]+)/).map(part => {
  if (part.startsWith('`')) return h('code', {}, part.slice(1, -1))
  return part.startsWith('quipu ') ? h('code', {}, part) : part
})

/**
 * Returns a time in the zone of the browser. Its title has the time in UTC.
 * @type {(at: number | string, digits?: 1 | 2 | 3) => HTMLElement}
 */
export const time = (at, digits = undefined) =>
  h('time', { title: new Date(at).toISOString() }, timeText(at, digits))

/**
 * Returns a table. A column is its name and its classes: n for numbers, m for stored text, w for
 * the widest one, c for a widest one in a single line, k for keys, b for those whose lines small
 * screens may break, x for those that small screens leave out. A row has `cells` and attributes.
 * @type {(columns: string[][], rows: (Attributes & {cells: any[]})[], empty?: Content) => Element}
 */
export const table = (columns, rows, empty = 'None') => rows.length === 0
  ? h('p.dim', {}, empty)
  : h('table', {},
    h('thead', {}, h('tr', {}, columns.map(([name, kind]) => h('th', { class: kind }, name)))),
    h('tbody', {}, rows.map(({ cells, ...attributes }) =>
      h('tr', attributes, cells.map((cell, n) => h('td', { class: columns[n]?.[1] }, cell))))))

/**
 * Returns a table of the first items. If there are more, it says so, and how to reach the `rest`.
 * @type {<T>(columns: string[][], items: T[], row: (item: T) => {cells: any[]}, empty?: Content,
 *   rest?: string) => Content}
 */
export const longTable = (columns, items, row, empty, rest = 'Find the others by name.') => [
  items.length > ROWS_MAX && h('div.note', {},
    withCommands(`The table shows the first ${ROWS_MAX} of ${count(items.length)}. ${rest}`)),
  table(columns, items.slice(0, ROWS_MAX).map(row), empty),
]

/**
 * Returns the most important numbers of a screen. `line` has the values of a graph.
 * @param {...{label: string, value: Content, unit?: string | false, line?: Line | false,
 *   kind?: string | false}} all
 */
export const figures = (...all) => h('div.figures', {},
  all.map(({ label, value, unit, line, kind }) => h(line ? 'div.wide' : 'div', {},
    h('span', {}, label),
    h('strong', { class: kind }, value, unit && h('small', {}, ` ${unit}`)),
    line && graph(label, line))))

/**
 * Returns the end of an axis: the next round number, such as 200, 500 or 1,000.
 * @param {number[]} values
 */
export function axisEnd(values) {
  const most = Math.max(1, ...values), power = 10 ** Math.floor(Math.log10(most))
  return ([1, 2, 5].find(factor => factor * power >= most) ?? 10) * power
}

/**
 * Puts axes around a graph of the last hour, whose values go from 0 to `end`.
 * @type {(svg: Element, end: number, unit?: string) => HTMLElement}
 */
export const withAxes = (svg, end, unit = '') => h('div.graph', {},
  h('div.values', {}, h('span', {}, short(end) + unit), h('span', {}, '0')), svg,
  h('div.times', {},
    [3, 2, 1].map(thirds => h('span', {}, minute(Date.now() - thirds * HOUR_MS / 3))),
    h('span', {}, 'now')))

/** @type {(label: string, values: Line) => HTMLElement} */
function graph(label, values) {
  const numbers = values.map(value => value ?? 0)
  const end = axisEnd(numbers), last = values.length - 1
  const first = values.findIndex(value => value !== null)
  const line = values
    .flatMap((value, n) => value === null ? [] : `${n},${(100 - value / end * 100).toFixed(1)}`)
    .join(' L')
  // The pointer shows the highest value of each minute.
  const steps = last / 60
  /** @param {number} n */
  const highest = n => Math.max(...numbers.slice(n * steps, (n + 1) * steps))
  /** @param {number} n */
  const tip = n => h('rect.tip', { x: n * steps, width: steps, height: 100 },
    h('title', {}, `${minute(Date.now() - HOUR_MS + n * 6e4)}: ${short(highest(n))}`))
  const minutes = [...Array(60).keys()].filter(n => (n + 1) * steps > first)
  const attributes = {
    viewBox: `0 0 ${last} 100`,
    preserveAspectRatio: 'none',
    role: 'img',
    'aria-label': `${label} in the last hour`,
  }
  return withAxes(h('svg', attributes, first >= 0 && [
    h('path.area', { d: `M${first},100 L${line} V100 Z` }),
    h('path.line', { d: `M${line}` }),
    minutes.map(tip),
  ]), end)
}

/**
 * Returns the last line of a screen: the command that shows the same. Names and other values
 * belong into `operands` and `options`, which are quoted.
 * @type {(program: string, operands?: any[], options?: Record<string, unknown>) => HTMLElement}
 */
export function terminal(program, operands = [], options = {}) {
  const command = shellCommand(program, operands, options)
  return h('footer', {}, 'Same in a terminal', h('code', {}, command), copyButton(command))
}

/**
 * Returns a list of choices. An option is its value and its text.
 * @type {(attributes: Attributes, options: any[][], chosen?: string) => HTMLSelectElement}
 */
export const select = (attributes, options, chosen) => h('select', attributes,
  options.map(([value, text]) => h('option', { value, selected: `${value}` === chosen }, text)))
