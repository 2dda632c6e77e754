// Dialogs that ask before a change, and the notice that confirms one.

import { isTemporary, isUncertain, messageOf } from './calls.js'
import { button, h, select, withCommands } from './elements.js'
import { randomHex } from './token.js'

/**
 * @import {Content} from './elements.js'
 * @typedef {Record<string, string>} Values The contents of the fields, by name.
 *
 * @typedef {object} FieldOptions
 * @property {string} name
 * @property {string} label
 * @property {string} [hint]
 * @property {string} [type] That of an `input`, or `area`.
 * @property {any[][]} [options] The choices, each with its value and its text.
 * @property {(values: Values) => boolean} [when] The field exists only while this is true.
 * @typedef {FieldOptions & Record<string, any>} Field Further properties are attributes.
 *
 * @typedef {object} Attempt
 * @property {string} key An idempotency key of 32 random digits, the same for the same values.
 * @property {any} shown The third result of the preview that the user has confirmed.
 *
 * @typedef {object} Dialog
 * @property {string} title
 * @property {Content} [text] Describes the change.
 * @property {Field[]} [fields]
 * @property {(values: Values) => Promise<[effect: any, action?: string, shown?: any]>} [preview]
 *   Returns the effect of the values. The button works only while the dialog shows the effect of
 *   the current values. After `run` has failed, the dialog asks for the effect again.
 * @property {string} [confirmation] A name that the user has to type.
 * @property {string} [action] The text of the button.
 * @property {string} [kind] The class of the button: `no` for a change that destroys something.
 * @property {(values: Values, attempt: Attempt) => unknown} [run] Makes the change. Without it, the
 *   dialog only shows its text.
 */

const RETRY_MS = 2000
const NOTICE_MS = 15_000

/** @param {unknown} error */
const failureOf = error => [
  withCommands(messageOf(error)),
  isUncertain(error) && [h('br'), 'The change may have been made nevertheless.'],
]

/**
 * Shows the error of a change that has no open dialog.
 * @param {unknown} error
 */
export const report = (error, title = 'The change has failed') =>
  ask({ title, text: h('span.bad', { role: 'alert' }, failureOf(error)) })

/**
 * Confirms a change in a corner of the page, in place of the previous notice.
 * @param {...Content} content
 */
export function announce(...content) {
  const notice = h('div.notice', { role: 'status' }, h('span.grow', {}, content),
    button('Dismiss', () => notice.remove()))
  document.querySelector('.notice')?.remove()
  document.documentElement.append(notice)
  setTimeout(() => notice.remove(), NOTICE_MS)
}

/**
 * Opens a dialog. It closes after the change, and when the user leaves the screen.
 * @param {Dialog} options
 */
export function ask(options) {
  const { title, text, fields = [], preview, confirmation, action = '', kind = 'go', run } = options
  const effect = h('div.effect')
  const failure = h('p.bad', { role: 'alert' })
  const progress = h('p.dim.progress', { role: 'status', hidden: true },
    'The change is in progress. Closing this dialog does not stop it.')
  const submit = h('button', { class: kind }, action)
  const cancel = button(run ? 'Cancel' : 'Close', () => dialog.close())
  const labels = fields.map(field)
  const values = () => /** @type {Values} */ (Object.fromEntries(new FormData(form)))
  /** @type {Map<string, string>} */
  const keys = new Map()
  /** @type {{shown?: any} | null} The preview of the current values. */
  let previewed = preview ? null : {}
  let isRunning = false
  // Counts the previews, so that a late one of earlier values is ignored.
  let version = 0

  const enable = () => {
    const isConfirmed = !confirmation || values().confirmation?.trim() === confirmation
    submit.disabled = isRunning || !previewed || !isConfirmed
    progress.hidden = !isRunning
    if (run) cancel.textContent = isRunning ? 'Close' : 'Cancel'
    form.querySelector('fieldset').inert = isRunning
  }

  const describe = async () => {
    if (!preview) return
    const started = ++version
    previewed = null
    submit.textContent = action
    enable()
    if (!form.checkValidity()) return effect.replaceChildren()
    if (!effect.firstChild) effect.append(h('div.dim', {}, 'Finding the effect…'))
    effect.ariaBusy = 'true'
    try {
      const [content, label = action, shown] = await preview(values())
      if (started !== version) return
      effect.replaceChildren(h('div', {}, content))
      submit.textContent = label
      previewed = { shown }
      enable()
    } catch (error) {
      if (started !== version) return
      const problem = h('p.bad', { role: 'alert' }, withCommands(messageOf(error)))
      effect.replaceChildren(failure.textContent.startsWith(problem.textContent) ? '' : problem)
      if (isTemporary(error)) {
        setTimeout(() => started === version && dialog.open && describe(), RETRY_MS)
      }
    }
    effect.ariaBusy = 'false'
  }

  /** @param {any} [event] */
  const update = event => {
    if (event?.target.name === 'confirmation') return enable()
    fields.forEach(({ when }, n) => {
      if (when) labels[n].hidden = labels[n].control.disabled = !when(values())
    })
    failure.replaceChildren()
    enable()
    describe()
  }

  /** @param {Event} event */
  const onsubmit = async event => {
    event.preventDefault()
    if (!run || submit.disabled) return
    const content = JSON.stringify(values())
    const key = keys.get(content) ?? randomHex(16)
    keys.set(content, key)
    const focused = form.querySelector('fieldset :focus')
    isRunning = true
    failure.replaceChildren()
    enable()
    try {
      await run(values(), { key, shown: previewed?.shown })
      dialog.close()
    } catch (error) {
      if (!dialog.open) return report(error, `Failed: ${title}`)
      failure.replaceChildren(h('span', {}, failureOf(error)))
      isRunning = false
      enable()
      focused?.focus()
      describe()
    }
  }

  // A second press of Enter must not confirm a loss that the user has not read about.
  cancel.autofocus = kind === 'no' && fields.length === 0 && !confirmation
  const form = h('form', { oninput: update, onsubmit },
    h('h1', {}, title), text && h('p', {}, text), h('fieldset', {}, labels), effect,
    confirmation && field({ name: 'confirmation', label: `Type “${confirmation}” to confirm` }),
    failure, progress, h('div.row', {}, run && submit, cancel))
  const { hash } = location
  const leave = () => location.hash !== hash && dialog.close()
  const onclose = () => {
    removeEventListener('hashchange', leave)
    dialog.remove()
  }
  const dialog = h('dialog', { onclose, 'aria-label': title }, form)
  addEventListener('hashchange', leave)
  document.documentElement.append(dialog)
  update()
  dialog.showModal()
}

/** @param {Field} options */
function field({ name, label, hint, type = 'text', options, value = '', ...attributes }) {
  delete attributes.when
  if (type === 'checkbox') {
    return h('label.check', {}, h('input', { name, type, ...attributes }), label)
  }
  let control
  if (options) control = select({ name }, options, value)
  else if (type === 'area') control = h('textarea', { name, rows: 6, ...attributes }, value)
  else control = h('input', { name, type, value, autocomplete: 'off', ...attributes })
  return h('label', {}, label, control, hint && h('small', {}, hint))
}
