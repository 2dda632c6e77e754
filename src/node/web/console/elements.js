// Elements, and the parts that all screens share.

import { HOUR_MS } from './history.js'
import { minute, short, time as timeText } from './text.js'

const SVG = new Set(['svg', 'path', 'rect', 'title'])
const HANDLERS = ['onclick', 'oninput', 'onsubmit', 'onchange']

// Creates an element. `name` can have classes: `span.bad`. Texts are never read as HTML.
export function h(name, attributes = {}, ...children) {
  const [tag, ...classes] = name.split('.')
  const element = SVG.has(tag) ? document.createElementNS('http://www.w3.org/2000/svg', tag) : document.createElement(tag)
  if (classes.length > 0) element.setAttribute('class', classes.join(' '))
  for (const [key, value] of Object.entries(attributes)) {
    if (key.startsWith('on')) element[key] = value
    else if (value !== undefined && value !== null && value !== false) element.setAttribute(key, value)
  }
  element.append(...children.flat(Infinity).filter(child => child !== undefined && child !== null && child !== false))
  return element
}

// Changes `from` to look like `to`. The focus, the selection and the text in fields stay, unless the elements have
// different values of `data-key`.
export function morph(from, to) {
  if (from.nodeName !== to.nodeName || from.dataset?.key !== to.dataset?.key) return from.replaceWith(to)
  if (from.nodeType === Node.TEXT_NODE) {
    if (from.data !== to.data) from.data = to.data
    return
  }
  for (const { name } of [...from.attributes]) if (!to.hasAttribute(name)) from.removeAttribute(name)
  for (const { name, value } of to.attributes) if (from.getAttribute(name) !== value) from.setAttribute(name, value)
  for (const name of HANDLERS) from[name] = to[name]
  const old = [...from.childNodes], next = [...to.childNodes]
  next.forEach((node, n) => old[n] ? morph(old[n], node) : from.append(node))
  old.slice(next.length).forEach(node => node.remove())
}

export const link = (text, ...path) => h('a', { href: '#' + path.map(encodeURIComponent).join('/') }, text)
export const button = (text, onclick, kind = undefined) => h('button', { onclick, class: kind, type: 'button' }, text)
export const copyButton = text => button('Copy', event => {
  event.stopPropagation()
  navigator.clipboard.writeText(text)
  event.target.textContent = 'Copied'
})

// Returns a time in the zone of the browser. Its title has the time in UTC.
export const time = (at, digits = undefined) => h('time', { title: new Date(at).toISOString() }, timeText(at, digits))

// Returns a table. A column is its name and its classes: n for numbers, m for stored text, w for the widest one, c for
// a widest one in a single line, x for those that small screens leave out. A row has `cells` and attributes.
export const table = (columns, rows, empty = 'None') => rows.length === 0 ? h('p.dim', {}, empty) : h('table', {},
  h('thead', {}, h('tr', {}, columns.map(([name, kind]) => h('th', { class: kind }, name)))),
  h('tbody', {}, rows.map(({ cells, ...attributes }) =>
    h('tr', attributes, cells.map((cell, n) => h('td', { class: columns[n][1] }, cell))))))

// Returns the most important numbers of a screen. `line` has the values of a graph.
export const figures = (...all) => h('div.figures', {}, all.map(({ label, value, unit, line, kind }) => h(line ? 'div.wide' : 'div', {},
  h('span', {}, label), h('strong', { class: kind }, value, unit && h('small', {}, ` ${unit}`)), line && graph(label, line))))

// Returns the end of an axis: the next round number, such as 200, 500 or 1,000.
export function axisEnd(values) {
  const most = Math.max(1, ...values), power = 10 ** Math.floor(Math.log10(most))
  return [1, 2, 5, 10].find(factor => factor * power >= most) * power
}

// Puts axes around a graph of the last hour, whose values go from 0 to `end`.
export const withAxes = (svg, end, unit = '') => h('div.graph', {},
  h('div.values', {}, h('span', {}, short(end) + unit), h('span', {}, '0')), svg,
  h('div.times', {}, [3, 2, 1].map(thirds => h('span', {}, minute(Date.now() - thirds * HOUR_MS / 3))), h('span', {}, 'now')))

function graph(label, values) {
  const end = axisEnd(values), last = values.length - 1, first = values.findIndex(value => value !== null)
  const line = values.flatMap((value, n) => value === null ? [] : `${n},${(100 - value / end * 100).toFixed(1)}`).join(' L')
  // The pointer shows the highest value of each minute.
  const steps = last / 60, tip = n => h('rect.tip', { x: n * steps, width: steps, height: 100 }, h('title', {},
    `${minute(Date.now() - HOUR_MS + n * 6e4)}: ${short(Math.max(...values.slice(n * steps, (n + 1) * steps)))}`))
  const minutes = [...Array(60).keys()].filter(n => (n + 1) * steps > first)
  const attributes = { viewBox: `0 0 ${last} 100`, preserveAspectRatio: 'none', role: 'img', 'aria-label': `${label} in the last hour` }
  return withAxes(h('svg', attributes, first >= 0 &&
    [h('path.area', { d: `M${first},100 L${line} V100 Z` }), h('path.line', { d: `M${line}` }), minutes.map(tip)]), end)
}

// Returns the last line of a screen: the command that shows the same.
export const terminal = command => h('footer', {}, 'Same in a terminal', h('code', {}, command), copyButton(command))

// Asks before a change. `preview` returns the text that describes the effect, and can also return a text for the button.
// It runs again after each change of a field. `run` makes the change.
export function ask({ title, fields = [], preview, action, kind = 'go', run }) {
  const effect = h('p'), submit = h('button', { class: kind }, action)
  const values = () => Object.fromEntries(new FormData(form))
  const attempt = async work => {
    try {
      await work()
    } catch (error) {
      effect.replaceChildren(h('span.bad', { role: 'alert' }, error.message))
    }
  }
  // Previews and the action run one after the other. A late preview would describe what is done already.
  let previews = Promise.resolve()
  const describe = () => {
    previews = previews.then(() => preview && attempt(async () => {
      const [text, label = action] = await preview(values())
      effect.replaceChildren(...[text].flat())
      submit.textContent = label
    }))
  }
  const onsubmit = event => {
    event.preventDefault()
    submit.disabled = true
    attempt(async () => {
      await previews
      await run(values())
      dialog.close()
    }).finally(() => { submit.disabled = false })
  }
  const form = h('form', { onchange: describe, onsubmit }, h('h1', {}, title), fields.map(field), effect,
    h('div.row', {}, submit, button('Cancel', () => dialog.close())))
  const dialog = h('dialog', { onclose: () => dialog.remove() }, form)
  document.documentElement.append(dialog)
  dialog.showModal()
  describe()
}

function field({ name, label, type = 'text', options, value = '', ...attributes }) {
  const choose = () => h('select', { name }, options.map(([value, text]) => h('option', { value }, text)))
  const write = () => type === 'area'
    ? h('textarea', { name, rows: 6, ...attributes }, value)
    : h('input', { name, type, value, autocomplete: 'off', ...attributes })
  return h('label', {}, label, options ? choose() : write())
}
