// Changes that can lose data. The cluster plans them, and the dialogs only show its plan.

import { call } from './calls.js'
import { ask, h } from './elements.js'

/**
 * @typedef {{description: string}} Loss
 * @typedef {Record<string, string>} Values
 * @typedef {{title: string, action: string, done: () => void}} Dialog
 */

/** @type {(change: object) => Promise<Loss[]>} */
export const plan = async change =>
  (await call('ChangeService/PlanChange', { change })).losses ?? []

/**
 * Fails if the change has a loss that is not among those that the user has seen.
 * @type {(change: object, accepted: Loss[]) => Promise<unknown>}
 */
export const apply = (change, accepted) => call('ChangeService/ApplyChange', { change, accepted })

/** @param {Loss[]} losses */
export const describe = losses => losses.map(({ description }) => h('p', {}, description))

/**
 * Opens a dialog that shows the losses of a change. `changeOf` returns the change for the values of
 * its fields, and `done` runs after the change.
 * @param {Dialog & {changeOf: (values: Values) => object, text?: string, confirmation?: string}} it
 */
export function askToChange({ changeOf, done, ...dialog }) {
  // The user can confirm only the plan for the present values, even if another one arrives later.
  const shown = new Map()
  ask({
    kind: 'no',
    text: undefined,
    confirmation: undefined,
    ...dialog,
    /** @param {Values} values */
    preview: async values => {
      const change = changeOf(values)
      const losses = await plan(change)
      shown.set(JSON.stringify(change), losses)
      return [describe(losses)]
    },
    /** @param {Values} values */
    run: async values => {
      const change = changeOf(values)
      await apply(change, shown.get(JSON.stringify(change)))
      done()
    },
  })
}

/**
 * Applies a change at once if it loses nothing, and otherwise asks in a further dialog.
 * @param {object} change
 * @param {Dialog} dialog
 */
export async function saveChange(change, { title, action, done }) {
  const losses = await plan(change)
  const run = () => apply(change, losses).then(done)
  if (losses.length === 0) return run()
  const text = losses.map(({ description }) => description).join(' ')
  ask({ title, text, action, kind: 'no', run, preview: undefined, confirmation: undefined })
}
