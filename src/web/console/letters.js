// The dead letters on the screen of a queue, and the dialogs that redrive or drop them.

import { mayChange, mayReadThrough } from './access.js'
import { recordsAt } from './address.js'
import { call, messageOf } from './calls.js'
import { announce, ask } from './dialog.js'
import { button, h, table, terminal, time, withCommands } from './elements.js'
import { Listing, LONG_CALL, sourcesOf, untilNow } from './failures.js'
import { opens, page } from './page.js'
import { recordTable } from './record.js'
import { count, some, sum } from './text.js'
import { traceLink } from './trace.js'
import { idOf } from './values.js'

/**
 * @import { Message } from './calls.js'
 * @import { Cursor, Letter } from './failures.js'
 * @import { Details } from './record.js'
 */

const ERRORS_SHOWN = 20
const ERRORS_ADDED = 100

/** @type {Listing | null} */
let listing = null
let errorsShown = ERRORS_SHOWN

function forget() {
  listing?.stop()
  listing = null
  errorsShown = ERRORS_SHOWN
}

addEventListener('hashchange', forget)

/**
 * Returns the dead letters by error. The screen does not wait for them.
 * @type {(queue: Message, offsets: Message[]) => unknown[]}
 */
export function deadLetters(queue, offsets) {
  const { name: group, id } = queue
  const total = sum(offsets, offset => Number(offset.dead_letters ?? 0))
  const command = terminal('quipu queue dead-letters', [group], { '--each': true })
  const maySettle = mayChange('group', group)
  const redriveAll = maySettle
    && h('div.row', {}, button('Redrive all…', () => settle('Redrive', { group })))
  if (total === 0) {
    forget()
    return [h('p.dim', {}, offsets.some(({ error }) => error)
      ? 'None in the partitions that answer.'
      : 'None. Records come here after too many failures.'), command]
  }
  if (!mayReadThrough(queue)) {
    return [
      h('p.dim', {}, `To list the ${some(total, 'dead letter')}, you need the permissions to use `
        + 'the queue and to read its topics.'),
      redriveAll,
    ]
  }
  if (listing?.id !== id) forget()
  listing ??= new Listing(id, page.draw)
  listing.update(sourcesOf(group, offsets), total)
  const { error, failures } = listing
  const filter = { group, error, exact_error: true }
  return [
    h('div.notes', {}, [...new Set(failures.values().map(messageOf))].map(message =>
      h('div.note.bad', { role: 'alert' }, 'The list can be outdated: ', withCommands(message)))),
    errorTable(listing, total),
    redriveAll,
    error !== undefined && [
      h('h2', {}, 'Dead letters with the selected error'),
      maySettle && h('div.row', {},
        button('Redrive…', () => settle('Redrive', filter), 'go'),
        h('span.grow'), button('Drop…', () => settle('Drop', filter), 'no')),
      letterTable(listing, group, maySettle),
    ],
    command,
  ]
}

/** @type {(listing: Listing, total: number) => unknown} */
function errorTable(listing, total) {
  const { errors = [], counted = 0, others = 0, isComplete } = listing.summary ?? {}
  const hidden = errors.slice(errorsShown)
  const showMore = () => {
    errorsShown += ERRORS_ADDED
    page.draw()
  }
  const rows = errors.slice(0, errorsShown).map(tally => ({
    ...opens(tally.error === listing.error, () => listing.goTo(tally.error)),
    cells: [count(tally.count), errorText(tally.error), time(tally.firstMs), time(tally.lastMs)],
  }))
  return h('div.notes', {},
    table([['Records', 'n'], ['Error', 'w m'], ['First', 'x'], ['Last', 'x']], rows, ''),
    !isComplete && h('p.dim', {}, `Counting… ${count(counted)} of ${count(total)} so far.`),
    hidden.length > 0 && h('div.row', {},
      h('span.dim', {}, `Not shown: ${some(hidden.length, 'further error')}.`),
      button('Show more errors', showMore)),
    others > 0 && h('p.dim', {},
      `${some(others, 'dead letter')} with yet other errors are listed only by the command below.`))
}

/** @param {string} error */
const errorText = error => error || h('i', {}, 'no error text')

/** @type {(listing: Listing, group: string, maySettle: boolean) => unknown[]} */
function letterTable(listing, group, maySettle) {
  const { shown, cursors, error } = listing
  if (!shown) return [h('p.dim', {}, 'Reading…')]
  const { letters, next } = shown
  /** @type {(letter: Letter) => Details} */
  const details = letter => {
    const { topic, partition, offset, failed_ms } = letter
    const filter = { group, topic, partition, offset, failed_until_ms: failed_ms }
    return {
      facts: [
        ['Error', h('div.m.field', {}, errorText(letter.error))],
        ['Failures', [count(letter.failures),
          letter.failures > 1 ? [', from ', time(letter.first_failed_ms), ' to '] : ', at ',
          time(failed_ms)]],
      ],
      actions: [
        h('a.m.grow', { href: recordsAt(topic, { partition, from: offset }) }, idOf(letter)),
        traceLink(letter),
        maySettle && [button('Redrive this one…', () => settle('Redrive', filter)),
          button('Drop this one…', () => settle('Drop', filter), 'no')],
      ],
    }
  }
  const rows = letters.map(letter => ({
    place: letter,
    content: letter.content,
    cells: [idOf(letter), count(letter.failures), time(letter.failed_ms)],
    details: () => details(letter),
  }))
  /** @type {(text: string, cursors: Cursor[]) => HTMLElement} */
  const turn = (text, cursors) => button(text, () => {
    listing.goTo(error, cursors)
    page.draw()
  })
  const total = listing.summary?.errors.find(tally => tally.error === error)?.count
  const extent = cursors.length === 1 && !next
    ? `${letters.length > 1 ? 'All ' : ''}${some(letters.length, 'dead letter')}`
    : `Page ${cursors.length}: ${count(letters.length)} of ${count(total)} dead letters`
  return [
    h('div.row.coverage', {},
      h('p.dim.grow', {}, extent, letters.length > 1 ? ', by partition and offset.' : '.'),
      cursors.length > 1 && turn('Previous page', cursors.slice(0, -1)),
      next && turn('Next page', [...cursors, next])),
    recordTable([['Record', 'm b'], ['Failures', 'n x'], ['Last', 'x']], rows, listing, page.draw),
  ]
}

/**
 * Asks to redrive or drop the dead letters that a filter selects when the dialog opens.
 * @type {(action: 'Redrive' | 'Drop', filter: Message) => void}
 */
function settle(action, filter) {
  const isOne = filter.offset !== undefined
  const method = `QueueService/${action}Records`
  let selected = isOne ? filter : null
  let subject = filter.exact_error ? 'the dead letters with this error' : 'all dead letters'
  if (isOne) subject = idOf(/** @type {Letter} */ (filter))
  ask({
    title: `${action} ${subject}?`,
    text: filter.exact_error && h('code', {}, errorText(filter.error)),
    action,
    kind: action === 'Drop' ? 'no' : 'go',
    preview: async () => {
      selected ??= await untilNow(filter)
      const { records, deleted = 0, expired = 0 } =
        await call(method, { filter: selected, validate_only: true }, LONG_CALL)
      if (records + deleted + expired === 0) {
        return ['Nothing is left: they have been redriven or dropped.', 'Done']
      }
      const effects = [
        records > 0 && (action === 'Drop'
          ? `No worker will ever process ${some(records, 'record')}.`
          : `${some(records, 'record')} will wait for workers again, with no failures counted.`),
        deleted > 0 && `${some(deleted, 'record')} that retention has deleted will be dropped.`,
        expired > 0 && `${some(expired, 'record')} past the time to live will stay.`,
        !isOne && 'Records that fail from now on are not affected.',
      ]
      return [effects.map(text => text && h('p', {}, text)), `${action} ${some(records, 'record')}`]
    },
    run: async () => {
      const { records } = await call(method, { filter: selected }, LONG_CALL)
      if (records > 0) {
        announce(`${action === 'Drop' ? 'Dropped' : 'Redrove'} ${some(records, 'record')}.`)
      }
      listing?.expire()
      page.draw()
    },
  })
}
