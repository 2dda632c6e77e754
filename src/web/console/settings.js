// The settings of a topic: their table and their changes.

import { mayChange } from './access.js'
import { saveChange } from './change.js'
import { ask } from './dialog.js'
import { h, table } from './elements.js'
import { SIZE, TIME, parseAmount } from './input.js'
import { page } from './page.js'

// A response has the settings with `unset` only if they were set. `unset` describes their default.
const SETTINGS = {
  'retention': {
    help: 'Delete records by their age (time), or after all groups and queues have consumed them. '
      + 'A topic without any keeps its records (consumed) or deletes them (subscribed)',
    options: ['time', 'consumed', 'subscribed'],
  },
  'retention.ms': {
    help: 'Time for which records are kept. With retention=consumed, the minimum time',
    amount: TIME,
    isLimit: true,
  },
  'retention.bytes': {
    help: 'Size above which a partition deletes its oldest records, consumed or not',
    amount: SIZE,
    isLimit: true,
  },
  'cleanup.policy': {
    help: 'Apply the retention limits (delete), keep the latest record of each key (compact)',
    options: ['delete', 'compact', 'compact,delete'],
    unset: 'delete',
  },
  'max.record.bytes': { help: 'Maximum size of a record', amount: SIZE },
  'max.message.bytes': { help: 'Maximum size of a record batch', amount: SIZE },
  'durability': {
    help: 'Acknowledge records after a sync to disk, or from memory. Cannot be changed',
    isFixed: true,
  },
  'min.cleanable.dirty.ratio': {
    help: 'Compaction begins when this share of a partition is not compacted',
    unset: '0.5',
  },
  'min.compaction.lag.ms': {
    help: 'Minimum age of a record before compaction removes it',
    amount: TIME,
    unset: '0',
  },
  'max.compaction.lag.ms': {
    help: 'Compaction begins when a record has this age',
    amount: TIME,
    unset: 'unlimited',
  },
  'delete.retention.ms': { help: 'Time for which a tombstone is kept', amount: TIME, unset: '1d' },
  'remote.storage.enable': {
    help: 'Upload the records, if the cluster has a bucket',
    options: ['true', 'false'],
    unset: 'true',
  },
  'local.retention.ms': {
    help: 'Time after which uploaded records leave the disks',
    amount: TIME,
    unset: 'unlimited',
  },
  'local.retention.bytes': {
    help: 'Size of a replica above which uploaded records leave its disk',
    amount: SIZE,
    unset: 'unlimited',
  },
  'compression.type': {
    help: 'Codec for Kafka consumers; uncompressed also stops nodes from compressing',
    options: ['producer', 'uncompressed', 'gzip', 'snappy', 'lz4', 'zstd'],
    unset: 'producer',
  },
  'message.timestamp.type': {
    help: 'Keep the timestamps of producers, or replace them by the time of storing',
    options: ['CreateTime', 'LogAppendTime'],
    unset: 'CreateTime',
  },
  'message.timestamp.before.max.ms': {
    help: 'Reject a batch if a timestamp is further in the past than this',
    amount: TIME,
    unset: 'unlimited',
  },
  'message.timestamp.after.max.ms': {
    help: 'Reject a batch if a timestamp is further in the future than this',
    amount: TIME,
    unset: 'unlimited',
  },
}

// The limits of a new topic that deletes nothing, whatever the defaults of the nodes are.
export const UNLIMITED = { 'retention.ms': 'unlimited', 'retention.bytes': 'unlimited' }

// Returns a number exactly, with a unit that divides it. Returns other values as they are.
function show(value, amount) {
  const number = Number(value)
  // Kafka's tools write the highest number for no limit.
  if (amount && number >= 2 ** 63) return 'unlimited'
  if (!amount || !Number.isSafeInteger(number) || number <= 0) return value
  const [unit, length] = Object.entries(amount.units).find(([, length]) => number % length === 0)
  return `${number / length}${unit}`
}

// Returns the rules by which a topic deletes records. Infinity stands for no limit.
function rulesOf(config) {
  const limit = name => {
    const number = parseAmount(config[name] ?? SETTINGS[name].unset, SETTINGS[name].amount)
    return Number.isNaN(number) ? Infinity : number
  }
  const policy = config['cleanup.policy'] ?? 'delete'
  // As in Kafka, a topic with compaction alone ignores its retention settings.
  const hasRetention = policy.includes('delete')
  const mode = hasRetention ? config['retention'] : 'time'
  const ms = hasRetention ? limit('retention.ms') : Infinity
  // Without a minimum time, consumed records are deleted at once.
  const consumedMs = mode !== 'time' && ms === Infinity ? 0 : ms
  return {
    mode,
    isCompacted: policy.includes('compact'),
    bytes: hasRetention ? limit('retention.bytes') : Infinity,
    // The ages at which records are deleted: all, and consumed ones.
    anyMs: mode === 'time' ? ms : Infinity,
    consumedMs,
  }
}

// Returns a text for each limit of a topic, for its heading.
export function limitsOf(config) {
  const { mode, isCompacted, bytes, anyMs, consumedMs } = rulesOf(config)
  const minimum = consumedMs > 0 ? `, at least ${show(consumedMs, TIME)}` : ''
  const limits = [
    anyMs < Infinity && `kept for ${show(anyMs, TIME)}`,
    mode !== 'time' && `kept until consumed${minimum}`,
    mode === 'subscribed' && 'deleted without a group or queue',
    bytes < Infinity && `at most ${show(bytes, SIZE)} per partition`,
    isCompacted && 'compacted by key',
  ].filter(Boolean)
  return limits.length > 0 ? limits : ['kept forever']
}

export function settings(topic) {
  const row = name => {
    const { help = '', amount, unset, isFixed } = SETTINGS[name] ?? {}
    const value = topic.config[name]
    const attributes =
      { type: 'button', 'aria-label': `Change ${name}`, onclick: () => change(topic, name) }
    return { cells: [
      name,
      value === undefined ? h('i', { title: 'default' }, unset) : show(value, amount),
      help,
      !isFixed && mayChange('manage', topic.name) && h('button', attributes, 'Change…'),
    ] }
  }
  const names = new Set([...Object.keys(SETTINGS), ...Object.keys(topic.config).sort()])
  const columns = [['Setting', 'm b'], ['Value', 'm b'], ['Effect', 'w x dim'], ['', 'n']]
  return table(columns, [...names].map(row))
}

function change({ name: topic, config }, name) {
  const { help = '', options, amount, unset, isLimit } = SETTINGS[name] ?? {}
  const value = show(config[name], amount) ?? (options ? unset : '')
  const hint = [
    amount && `For example ${amount.example}${isLimit ? ', or unlimited' : ''}.`,
    unset && !options && `Leave the field empty for the default, ${unset}.`,
  ].filter(Boolean).join(' ')
  const valueOf = text => {
    if (!amount || text === '') return text
    if (text.toLowerCase() === 'unlimited') {
      if (isLimit) return 'unlimited'
      // The cluster has no such word for these settings.
      if (unset === 'unlimited') return ''
    }
    // Kafka's tools store negative numbers for no limit, and the field shows them.
    if (/^-\d+$/.test(text)) return text
    const number = parseAmount(text, amount)
    if (!Number.isSafeInteger(number)) throw new Error(`Invalid value “${text}”. ${hint}`)
    return `${number}`
  }
  ask({
    title: `Change ${name} of ${topic}`,
    text: help && `${help}.`,
    action: 'Save',
    fields: [{
      name: 'value', label: 'Value', value, hint, required: name in SETTINGS && !unset,
      options: options?.map(option => [option, option]),
    }],
    run: ({ value }) => save(topic, name, valueOf(value.trim())),
  })
}

// Sets a value, or resets it if it is empty. Asks first if the change deletes records.
function save(name, setting, value) {
  const request = value === '' ? { name, reset: [setting] } : { name, set: { [setting]: value } }
  return saveChange({ alter_topic: request }, {
    title: `This change deletes records of ${name}`,
    action: 'Save and delete records',
    done: page.draw,
  })
}
