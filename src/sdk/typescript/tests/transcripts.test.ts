// Replays `proto/transcripts` in virtual time. A method `do_x` is the step `x`.

import assert from 'node:assert/strict'
import { readdirSync, readFileSync } from 'node:fs'
import { test } from 'node:test'

import { Client } from '../src/client.ts'
import { Connection } from '../src/connection.ts'
import { Settings } from '../src/settings.ts'
import { nextTurn } from '../src/waiting.ts'
import { Node } from './node.ts'

const DIRECTORY = new URL('../../../../proto/transcripts/', import.meta.url)
const MISSING = ['manual', 'callbacks', 'revoke_at_stop', 'transform']
const FAILURE = new Error('the application has failed')
const TICK_MS = 50

class Application {
  #node
  #timers
  #options
  #client
  #token = 0
  #stop = new AbortController()
  #held
  #isClaimed = false
  #outcome
  #retries = false
  #hasEnded = false
  #warnings = []
  #error

  constructor(node, timers, { max_records, max_wait_ms, processing_timeout_ms = 60_000, ...rest }) {
    assert.deepEqual(rest, {})
    this.#node = node
    this.#timers = timers
    this.#options = {
      group: 'billing',
      maxRecords: max_records,
      maxWaitMs: max_wait_ms,
      processingTimeoutMs: processing_timeout_ms,
      signal: this.#stop.signal,
      onGap: ({ partition, fromOffset: from, toOffset: to }) =>
        this.#hold({ kind: 'gap', partition, from, to }),
    }
    const logger = { warn: (text) => this.#warnings.push(text), error() {} }
    const settings = new Settings('node', { token: () => `quipu_${this.#token}`, logger })
    this.#client = new Client(new Connection(settings, () => node))
    this.#run()
      .catch((error) => (this.#error = error))
      .finally(() => (this.#hasEnded = true))
  }

  async do_take({ records, within_ms }) {
    const found = {}
    const count = this.#options.maxRecords ? 1 : Object.values(records).flat().length
    for (let taken = 0; taken < count; taken++) {
      for (const { partition, offset, value } of await this.#claim(within_ms)) {
        assert.equal(`${value}`, `${offset}`)
        ;(found[partition] ??= []).push(offset)
      }
    }
    assert.deepEqual(found, records)
  }

  async do_notice({ within_ms, kind, partition, from, to }) {
    assert.deepEqual(await this.#claim(within_ms), { kind, partition, from, to })
  }

  async do_error({ reason, within_ms }) {
    await this.#ask(within_ms)
    assert.equal(this.#error?.reason, reason)
    this.#error = undefined
  }

  async do_idle({ ms }) {
    assert(!(await this.#ask(ms)), `received ${JSON.stringify(this.#held) ?? this.#error}`)
  }

  async do_wait({ ms }) {
    await this.runUntil(() => false, ms)
  }

  async do_stop({ within_ms }) {
    this.#stop.abort()
    await this.#ask(within_ms)
    assert(this.#hasEnded, 'the consumer has not ended')
  }

  async do_fail({ within_ms }) {
    this.#leaveLoop()
    assert(await this.runUntil(() => this.#hasEnded, within_ms), 'the consumer has not ended')
  }

  do_retry({ max_records }) {
    this.#options.maxRecords = max_records ?? this.#options.maxRecords
    this.#retries = true
    this.#leaveLoop()
  }

  do_block({ ms }) {
    const late = Date.now() + ms
    performance.now = () => Math.max(Date.now(), late)
  }

  do_expect_warning({ text }) {
    assert.match(this.#warnings.join(), new RegExp(text))
  }

  do_renew_token() {
    this.#token++
  }

  checkNothingIsUnclaimed() {
    assert(!this.#held || this.#isClaimed, `no step has claimed ${JSON.stringify(this.#held)}`)
    assert.ifError(this.#error)
  }

  async runUntil(holds, ms = 40_000) {
    for (const end = Date.now() + ms; ; this.#timers.tick(TICK_MS), this.#node.tick()) {
      // The library gives up its turn a few times at most before it waits for a timer.
      for (let turns = 0; turns < 5; turns++) await nextTurn()
      if (holds() || Date.now() >= end) return holds()
    }
  }

  async #run() {
    const orders = this.#client.topic('orders')
    do {
      this.#retries = false
      const { maxRecords, maxWaitMs: _, ...single } = this.#options
      try {
        const items = maxRecords ? orders.consumeBatches(this.#options) : orders.consume(single)
        for await (const item of items) await this.#hold([item].flat())
      } catch (error) {
        if (error !== FAILURE) throw error
      }
    } while (this.#retries)
  }

  #hold(delivery) {
    this.#held = delivery
    this.#isClaimed = false
    this.#outcome = Promise.withResolvers()
    return this.#outcome.promise
  }

  // Returns true if the loop has received a delivery, or has ended.
  #ask(ms) {
    if (this.#held && this.#isClaimed) {
      for (const { partition, offset, to } of [this.#held].flat()) {
        this.#node.partition(partition).processed.add(offset ?? to - 1)
      }
      this.#held = undefined
      this.#outcome.resolve()
    }
    return this.runUntil(() => this.#held || this.#hasEnded, ms)
  }

  async #claim(ms) {
    await this.#ask(ms)
    assert(this.#held, `received ${this.#error ?? 'nothing'}`)
    this.#isClaimed = true
    return this.#held
  }

  #leaveLoop() {
    this.checkNothingIsUnclaimed()
    this.#held = undefined
    this.#outcome.reject(FAILURE)
  }
}

// Lets a step read its fields, and fails if it has ignored one.
async function perform(actor, { do: kind, ...fields }) {
  const unread = new Set(Object.keys(fields))
  const get = (target, name) => (unread.delete(name), target[name])
  await actor[`do_${kind}`](new Proxy(fields, { get }))
  assert.deepEqual([...unread], [])
}

const transcripts = readdirSync(DIRECTORY)
  .filter((file) => file.endsWith('.json'))
  .map((file) => [file, JSON.parse(readFileSync(new URL(file, DIRECTORY)))])

// The specification allows a member to give up this commit.
const STOP_AFTER_A_BROKEN_STREAM = [
  { do: 'assign', partition: 0 },
  { do: 'append', partition: 0, records: [0, 1, 2] },
  { do: 'take', records: { 0: [0, 1] } },
  { do: 'end' },
  { do: 'stop', within_ms: 2000 },
  { do: 'expect_committed', offsets: { 0: 2 } },
  { do: 'expect_left' },
]
transcripts.push(['a stop rejoins in order to commit', { steps: STOP_AFTER_A_BROKEN_STREAM }])

const BLOCKED_EVENT_LOOP = [
  { do: 'assign', partition: 0 },
  { do: 'append', partition: 0, records: [0] },
  { do: 'take', records: { 0: [0] } },
  { do: 'block', ms: 60_000 },
  { do: 'wait', ms: 200 },
  { do: 'expect_warning', text: 'the event loop was blocked for 60 s' },
]
transcripts.push(['a blocked event loop is reported', { steps: BLOCKED_EVENT_LOOP }])

for (const [file, { needs = [], options = {}, steps }] of transcripts) {
  assert(needs.every((feature) => [...MISSING, 'read_ahead'].includes(feature)))
  const missing = needs.find((feature) => MISSING.includes(feature))
  test(file, { skip: missing && `needs ${missing}` }, async ({ mock }) => {
    mock.timers.enable({ apis: ['setTimeout', 'setInterval', 'Date'], now: 1 })
    performance.now = () => Date.now()
    const node = new Node()
    const application = new Application(node, mock.timers, options)
    for (const [index, step] of steps.entries()) {
      try {
        await application.runUntil(() => true)
        await perform(`do_${step.do}` in node ? node : application, step)
        assert.deepEqual(node.violations, [])
      } catch (cause) {
        throw new Error(`step ${index + 1}, ${JSON.stringify(step)}`, { cause })
      }
    }
    await application.runUntil(() => true)
    application.checkNothingIsUnclaimed()
  })
}
