// Elements, and the parts that all screens share.

import { HOUR_MS } from './history.js'
import { minute, shellCommand, short, time as timeText } from './text.js'

const SVG = new Set(['svg', 'path', 'rect', 'title'])
const HANDLERS = ['onclick', 'oninput', 'onsubmit', 'onchange']

// Creates an element. `name` can have classes: `span.bad`. Texts are never read as HTML.
export function h(name, attributes = {}, ...children) {
  const [tag, ...classes] = name.split('.')
  const element = SVG.has(tag)
    ? document.createElementNS('http://www.w3.org/2000/svg', tag)
    : document.createElement(tag)
  if (classes.length > 0) element.setAttribute('class', classes.join(' '))
  for (const [key, value] of Object.entries(attributes)) {
    if (key.startsWith('on')) element[key] = value
    else if (value !== undefined && value !== null && value !== false) {
      element.setAttribute(key, value)
    }
  }
  element.append(...children.flat(Infinity)
    .filter(child => child !== undefined && child !== null && child !== false))
  return element
}

// Changes `from` to look like `to`. The focus, the selection and the text in fields stay, unless
// the elements have different values of `data-key`.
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

export const link = (text, ...path) =>
  h('a', { href: '#' + path.map(encodeURIComponent).join('/') }, text)
export const button = (text, onclick, kind = undefined) =>
  h('button', { onclick, class: kind, type: 'button' }, text)
export const toggle = (text, isOn, onclick) =>
  h('button', { onclick, type: 'button', 'aria-pressed': `${isOn}` }, text)
export const copyButton = text => button('Copy', event => {
  event.stopPropagation()
  navigator.clipboard.writeText(text)
  event.target.textContent = 'Copied'
})

// Returns text in which commands look like commands. Remedies and errors end with a command, or
// have it between backticks.
export const withCommands = text => text.split(/(`[^`]+`|quipu [^;`]+)/).map(part => {
  if (part.startsWith('`')) return h('code', {}, part.slice(1, -1))
  return part.startsWith('quipu ') ? h('code', {}, part) : part
})

// Returns a time in the zone of the browser. Its title has the time in UTC.
export const time = (at, digits = undefined) =>
  h('time', { title: new Date(at).toISOString() }, timeText(at, digits))

// Returns a table. A column is its name and its classes: n for numbers, m for stored text, w for
// the widest one, c for a widest one in a single line, k for keys, b for those whose lines small
// screens may break, x for those that small screens leave out. A row has `cells` and attributes.
export const table = (columns, rows, empty = 'None') => rows.length === 0
  ? h('p.dim', {}, empty)
  : h('table', {},
    h('thead', {}, h('tr', {}, columns.map(([name, kind]) => h('th', { class: kind }, name)))),
    h('tbody', {}, rows.map(({ cells, ...attributes }) =>
      h('tr', attributes, cells.map((cell, n) => h('td', { class: columns[n][1] }, cell))))))

// Returns the most important numbers of a screen. `line` has the values of a graph.
export const figures = (...all) => h('div.figures', {},
  all.map(({ label, value, unit, line, kind }) => h(line ? 'div.wide' : 'div', {},
    h('span', {}, label),
    h('strong', { class: kind }, value, unit && h('small', {}, ` ${unit}`)),
    line && graph(label, line))))

// Returns the end of an axis: the next round number, such as 200, 500 or 1,000.
export function axisEnd(values) {
  const most = Math.max(1, ...values), power = 10 ** Math.floor(Math.log10(most))
  return [1, 2, 5, 10].find(factor => factor * power >= most) * power
}

// Puts axes around a graph of the last hour, whose values go from 0 to `end`.
export const withAxes = (svg, end, unit = '') => h('div.graph', {},
  h('div.values', {}, h('span', {}, short(end) + unit), h('span', {}, '0')), svg,
  h('div.times', {},
    [3, 2, 1].map(thirds => h('span', {}, minute(Date.now() - thirds * HOUR_MS / 3))),
    h('span', {}, 'now')))

function graph(label, values) {
  const end = axisEnd(values), last = values.length - 1
  const first = values.findIndex(value => value !== null)
  const line = values
    .flatMap((value, n) => value === null ? [] : `${n},${(100 - value / end * 100).toFixed(1)}`)
    .join(' L')
  // The pointer shows the highest value of each minute.
  const steps = last / 60
  const highest = n => Math.max(...values.slice(n * steps, (n + 1) * steps))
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

// Returns the last line of a screen: the command that shows the same. Names and other values
// belong into `operands` and `options`, which are quoted.
export function terminal(program, operands = [], options = {}) {
  const command = shellCommand(program, operands, options)
  return h('footer', {}, 'Same in a terminal', h('code', {}, command), copyButton(command))
}

// Returns a list of choices. An option is its value and its text.
export const select = (attributes, options, chosen) => h('select', attributes,
  options.map(([value, text]) => h('option', { value, selected: `${value}` === chosen }, text)))

// Shows the error of a change that has no dialog of its own.
export const report = error => ask({
  title: 'The change has failed',
  text: h('span.bad', { role: 'alert' }, withCommands(error.message)),
})

// Asks before a change, which `run` makes. Without `run`, the dialog only shows its text.
//
// * `text` describes the change.
// * `preview` returns the effect for the values of the fields, and can also return a text for the
//   button. The button works only while the dialog shows the effect of the current values.
// * `confirmation` is a name that the user has to type.
// * A field with `when` exists only while this function of the values returns true.
export function ask({ title, text, fields = [], preview, confirmation, action, kind = 'go', run }) {
  const effect = h('div.effect')
  const failure = h('p.bad', { role: 'alert' })
  const submit = h('button', { class: kind }, action)
  const labels = fields.map(field)
  const values = () => Object.fromEntries(new FormData(form))
  let isPreviewed = !preview
  let isRunning = false
  const enable = () => {
    const isConfirmed = !confirmation || values().confirmation.trim() === confirmation
    submit.disabled = isRunning || !isPreviewed || !isConfirmed
  }
  // Counts the changes of the fields, so that a late preview of earlier values is ignored.
  let version = 0
  const describe = async () => {
    const started = ++version
    if (!form.checkValidity()) return effect.replaceChildren()
    try {
      const [content, label = action] = await preview(values())
      if (started !== version) return
      effect.replaceChildren(h('div', {}, content))
      submit.textContent = label
      isPreviewed = true
      enable()
    } catch (error) {
      if (started !== version) return
      effect.replaceChildren()
      failure.replaceChildren(...withCommands(error.message))
    }
  }
  const update = event => {
    if (event?.target.name === 'confirmation') return enable()
    fields.forEach(({ when }, n) => {
      if (when) labels[n].hidden = labels[n].control.disabled = !when(values())
    })
    failure.textContent = ''
    if (preview) {
      isPreviewed = false
      submit.textContent = action
      describe()
    }
    enable()
  }
  const onsubmit = async event => {
    event.preventDefault()
    isRunning = true
    enable()
    try {
      await run(values())
      dialog.close()
    } catch (error) {
      failure.replaceChildren(...withCommands(error.message))
    }
    isRunning = false
    enable()
  }
  const cancel = button(run ? 'Cancel' : 'Close', () => dialog.close())
  // A second press of Enter must not confirm a loss that the user has not read about.
  cancel.autofocus = kind === 'no' && fields.length === 0 && !confirmation
  const form = h('form', { oninput: update, onsubmit },
    h('h1', {}, title), text && h('p', {}, text), labels, effect,
    confirmation && field({ name: 'confirmation', label: `Type “${confirmation}” to confirm` }),
    failure, h('div.row', {}, run && submit, cancel))
  const dialog = h('dialog', { onclose: () => dialog.remove() }, form)
  document.documentElement.append(dialog)
  update()
  dialog.showModal()
}

function field({ name, label, hint, when, type = 'text', options, value = '', ...attributes }) {
  if (type === 'checkbox') return h('label.check', {}, h('input', { name, type }), label)
  let control
  if (options) control = select({ name }, options, value)
  else if (type === 'area') control = h('textarea', { name, rows: 6, ...attributes }, value)
  else control = h('input', { name, type, value, autocomplete: 'off', ...attributes })
  return h('label', {}, label, control, hint && h('small', {}, hint))
}
