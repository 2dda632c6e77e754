// Transactions that stay open. They are a reason why readers get no new records.

import { mayChange } from './access.js'
import { call, callPages, isTemporary } from './calls.js'
import { ask } from './dialog.js'
import { button, h } from './elements.js'
import { page } from './page.js'
import { duration } from './text.js'

// Most transactions end within a second.
const LONG_MS = 5000

const abort = id => ask({
  title: `Abort the transaction ${id}?`,
  action: 'Abort',
  kind: 'no',
  text: 'Nobody will read its records, and its client gets an error.',
  run: async () => {
    await call('TransactionService/AbortTransaction', { id })
    page.draw()
  },
})

const note = ({ id, user, is_open, age_ms, timeout_ms, topics }) => h('div.note', {},
  'Readers of ', h('b', {}, topics.map(({ topic }) => topic).join(', ')),
  ' wait for the transaction ', h('b', {}, id),
  `${user && ` of ${user}`}, which began ${duration(Number(age_ms))} ago.`,
  is_open
    ? h('div.row', {},
      h('span.dim', {}, `It ends with its client, or after ${duration(Number(timeout_ms))}.`),
      mayChange('admin') && button('Abort…', () => abort(id), 'no'))
    : h('div.dim', {}, 'It has ended. Some partitions learn this when they have a leader.'))

// Returns notes about the transactions that readers of these topics wait for.
export async function longTransactions(names) {
  // A standby runs no transactions.
  if (page.cluster.is_standby) return []
  const delaysReaders = ({ age_ms, topics }) =>
    age_ms > LONG_MS && topics.some(({ topic }) => names.includes(topic))
  try {
    const { transactions } = await callPages('TransactionService/ListTransactions')
    return transactions.filter(delaysReaders).map(note)
  } catch (error) {
    if (!isTemporary(error)) throw error
    return [h('div.note', {},
      `It is unknown whether a transaction delays readers: ${error.message}`)]
  }
}
