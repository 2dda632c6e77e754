// Changes that can lose data. The cluster plans them, and the dialogs only show its plan.

import { call } from './calls.js'
import { ask } from './dialog.js'
import { h, withCommands } from './elements.js'

/**
 * @import {Message} from './calls.js'
 * @import {Dialog, Values} from './dialog.js'
 * @typedef {{kind: string, object: string, id: string, count?: number, description: string}} Loss
 *
 * @typedef {object} Steps
 * @property {(values: Values) => Message | Promise<Message>} changeOf Returns the `Change`.
 * @property {(change: Message) => Promise<[details: any, action: string]>} [detail] Returns what
 *   the dialog shows below the plan, and the text of its button.
 * @property {typeof apply} [execute] Replaces `apply`.
 * @property {() => unknown} done Runs after the change.
 */

// A change of many partitions takes longer than other calls.
const SLOW = { timeoutMs: 30_000 }

/** @type {(change: Message) => Promise<Loss[]>} */
const plan = async change => (await call('ChangeService/PlanChange', { change }, SLOW)).losses ?? []

/**
 * Fails if the change has a loss that is not among those that the user has seen.
 * @type {(change: Message, accepted: Loss[]) => Promise<any>}
 */
export const apply = (change, accepted) =>
  call('ChangeService/ApplyChange', { change, accepted }, SLOW)

/**
 * Returns true if a plan loses anything that an earlier plan has not named or counted.
 * @type {(losses: Loss[], earlier: Loss[]) => boolean}
 */
export const losesMore = (losses, earlier) => losses.some(loss => !earlier.some(known =>
  known.kind === loss.kind && known.object === loss.object && known.id === loss.id
    && Number(loss.count ?? Infinity) <= Number(known.count ?? Infinity)))

/**
 * Opens a dialog that shows the losses of a change, and applies the change that it has shown.
 * @param {Omit<Dialog, 'preview' | 'run'> & Steps} options
 */
export function askToChange({ changeOf, detail, execute = apply, done, ...dialog }) {
  // The cluster accepts counts that have grown. The dialog asks about those once, and no more
  // often, because they never stop growing in a topic that is in use.
  const askedAgain = new Set()
  ask({
    kind: 'no',
    ...dialog,
    preview: async values => {
      const change = await changeOf(values)
      const [details, action] = await detail?.(change) ?? []
      const losses = await plan(change)
      const described = losses.map(({ description }) => h('p', {}, withCommands(description)))
      return [[described, details], action, { change, losses }]
    },
    run: async (_, { key, shown: { change, losses } }) => {
      if (!askedAgain.has(key) && losesMore(await plan(change), losses)) {
        askedAgain.add(key)
        throw new Error('Nothing was changed, because the loss has grown. Review it, and confirm '
          + 'again. It keeps growing while clients produce records.')
      }
      await execute(change, losses)
      await done()
    },
  })
}

/**
 * Applies a change at once if it loses nothing, and otherwise asks in a further dialog.
 * @param {Message} change
 * @param {{title: string, action: string, done: () => unknown}} dialog
 */
export async function saveChange(change, dialog) {
  if ((await plan(change)).length > 0) return askToChange({ ...dialog, changeOf: () => change })
  await apply(change, [])
  dialog.done()
}
