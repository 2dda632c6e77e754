// The node of the transcripts, behind the interface of a channel. A method `do_x` is the step `x`.

import assert from 'node:assert/strict'

import { create } from '@bufbuild/protobuf'
import { Metadata, status } from '@grpc/grpc-js'

import { fromStatus } from '../src/errors.ts'
import { Changes } from '../src/waiting.ts'
import { ConsumeRequestSchema, ConsumeResponseSchema, LostReason } from '../v1/log_pb.js'

const HEARTBEAT_MS = 3000

function failure(code = 'UNAVAILABLE', reason = '') {
  const details = reason ? `${reason}: as the transcript says` : 'broken'
  return fromStatus({ code: status[code], details, metadata: new Metadata() }, 'node')
}

const EXPIRED = failure('UNAUTHENTICATED', 'INVALID_TOKEN')

class Stream {
  assignments = new Map()
  responses = []
  changes = new Changes()
  heartbeatAt = Date.now() + HEARTBEAT_MS
  positions = []
  isDeaf = false
  isMute = false
  hasLeft = false
  token

  constructor(token) {
    this.token = token
  }

  send(kind, value) {
    if (!this.isMute) this.push(create(ConsumeResponseSchema, { message: { case: kind, value } }))
  }

  // An error or null ends the stream.
  push(response) {
    this.responses.push(response)
    this.changes.notify()
  }

  async *receive() {
    for (;;) {
      while (this.responses.length === 0) await this.changes.wait()
      const response = this.responses.shift()
      if (response instanceof Error) throw response
      if (!response) return
      yield response
    }
  }
}

export class Node {
  address = 'node:7401'
  isConnected = true
  violations = []
  #partitions = new Map()
  #stream
  #lastStream
  #counter = 1
  #groupId = 1
  #memberId = 1
  #isDown = false
  #expiredTokens = new Set()

  partition(index) {
    // `processed` has the offsets of records, and the last offsets of gaps.
    const empty = { log: [], committed: 0, resumableFrom: 0, processed: new Set() }
    return this.#partitions.getOrInsert(Number(index), empty)
  }

  tick() {
    if (!this.#stream || Date.now() < this.#stream.heartbeatAt) return
    this.#stream.heartbeatAt += HEARTBEAT_MS
    this.#stream.send('heartbeat', {})
  }

  do_append({ partition, records, next = records.at(-1) + 1 }) {
    this.partition(partition).log.push({ records, end: next })
    this.#sendRecords()
  }

  do_gap({ partition, from, to }) {
    this.partition(partition).log.push({ records: [], from, end: to })
    this.#sendRecords()
  }

  do_assign({ partition, committed, resumable }) {
    const state = this.partition(partition)
    state.isGranted = true
    state.committed = committed ?? state.committed
    if (!resumable) state.resumableFrom = this.#counter
    if (this.#stream) this.#assign(partition)
  }

  do_revoke({ partition }) {
    const assignment = (this.partition(partition).revoked = this.#withdraw(partition))
    this.#stream?.send('revoke', { assignmentIds: [assignment.id], deadlineMs: 60_000 })
  }

  do_lose({ partition }) {
    const id = this.#withdraw(partition)?.id
    this.#stream?.assignments.delete(id)
    this.#stream?.send('lost', { assignmentIds: [id], reason: LostReason.REASSIGNED })
  }

  do_expel() {
    this.#memberId++
    for (const state of this.#partitions.values()) state.resumableFrom = this.#counter
  }

  do_end({ code, reason }) {
    this.#stream?.push(failure(code, reason))
    this.#stream = undefined
  }

  do_drop_requests() {
    this.#stream.isDeaf = true
  }

  do_freeze() {
    this.#stream.isDeaf = this.#stream.isMute = true
  }

  do_down() {
    this.#isDown = true
  }

  do_up() {
    this.#isDown = false
  }

  do_expire_token() {
    this.#expiredTokens.add(this.#stream.token)
    this.do_end({ code: 'UNAUTHENTICATED', reason: 'INVALID_TOKEN' })
  }

  do_recreate_group() {
    this.#groupId++
    this.do_expel()
  }

  do_expect_committed({ offsets }) {
    const found = Object.keys(offsets).map((index) => [index, this.partition(index).committed])
    assert.deepEqual(Object.fromEntries(found), offsets)
  }

  do_expect_released({ partition }) {
    assert(this.#isReleased(partition), 'the member has kept the partition')
  }

  do_expect_kept({ partition }) {
    assert(!this.#isReleased(partition), 'the member has released the partition')
  }

  do_expect_connected() {
    assert(this.#stream, 'no stream is open')
  }

  do_expect_absent() {
    assert(!this.#stream, 'a stream is open')
  }

  do_expect_left() {
    assert(!this.#stream && this.#lastStream.hasLeft, 'the member has sent no `leave`')
  }

  // The channel.

  close() {}

  async unary(method, _, { token }) {
    if (this.#expiredTokens.has(token)) throw EXPIRED
    if (method.name === 'DescribeGroup') {
      return create(method.output, { group: { topics: ['orders'] } })
    }
    assert.equal(method.name, 'GetTopology')
    if (this.#isDown || this.#stream?.isMute) throw failure()
    return create(method.output)
  }

  stream(_, token) {
    const stream = new Stream(token)
    if (this.#isDown) stream.push(failure())
    else if (this.#expiredTokens.has(token)) stream.push(EXPIRED)
    const isRefused = stream.responses.length > 0
    return {
      send: (request) => {
        const { message } = create(ConsumeRequestSchema, request)
        if (message.case === 'join' && !isRefused) this.#join(stream, message.value)
        else if (stream === this.#stream && !stream.isDeaf) this.#handle(stream, message)
      },
      cancel: () => {
        stream.responses = []
        stream.push(failure('CANCELLED'))
        if (stream === this.#stream) this.#stream = undefined
      },
      [Symbol.asyncIterator]: () => stream.receive(),
    }
  }

  #join(stream, join) {
    this.do_end({})
    this.#stream = this.#lastStream = stream
    stream.positions = [...join.positions]
    if (join.memberId !== `${this.#memberId}`) this.do_expel()
    stream.send('joined', {
      groupId: `${this.#groupId}`,
      memberId: `${this.#memberId}`,
      sessionTimeoutMs: 9000,
      heartbeatIntervalMs: HEARTBEAT_MS,
      disconnectTimeoutMs: 3000,
    })
    for (const [index, state] of this.#partitions) if (state.isGranted) this.#assign(index)
  }

  #assign(partition) {
    const [stream, state] = [this.#stream, this.partition(partition)]
    const position = stream.positions.find((it) => it.partition === partition)
    stream.positions = stream.positions.filter((it) => it !== position)
    const resumed = position?.generation >= state.resumableFrom
    const reached = resumed ? Number(position.nextOffset) : state.committed
    const id = (state.generation = BigInt(this.#counter++))
    stream.assignments.set(id, { id, partition, reached, isSending: true, recordsEnd: 0 })
    const place = { topic: 'orders', topicId: 'orders', partition, nextOffset: BigInt(reached) }
    const assignment = { assignmentId: id, generation: id, resumed, ...place }
    stream.send('assigned', { assignments: [assignment] })
    this.#sendRecords()
  }

  #withdraw(partition) {
    const state = this.partition(partition)
    state.isGranted = false
    const assignment = this.#stream?.assignments.get(state.generation)
    if (assignment) assignment.isSending = false
    return assignment
  }

  #handle(stream, { case: kind, value }) {
    if (kind === 'commit') {
      for (const { assignmentId, nextOffset } of value.offsets) {
        const assignment = stream.assignments.get(assignmentId)
        if (assignment && !assignment.isAcknowledged) this.#commit(assignment, Number(nextOffset))
      }
    } else if (kind === 'revokeAck') {
      for (const id of value.assignmentIds) stream.assignments.get(id).isAcknowledged = true
    } else {
      assert.equal(kind, 'leave')
      this.do_expel()
      stream.hasLeft = true
      stream.push(null)
      this.#stream = undefined
    }
  }

  #commit({ partition }, nextOffset) {
    const state = this.partition(partition)
    const skipped = state.log
      .flatMap((entry) => (entry.from === undefined ? entry.records : entry.end - 1))
      .filter((at) => state.committed <= at && at < nextOffset && !state.processed.has(at))
    if (skipped.length > 0) this.violations.push(`${partition}:${nextOffset} skips ${skipped}`)
    state.committed = Math.max(state.committed, nextOffset)
  }

  #sendRecords() {
    for (const assignment of this.#stream?.assignments.values() ?? []) {
      const { id: assignmentId, partition } = assignment
      for (const { records, from, end } of this.partition(partition).log) {
        if (!assignment.isSending || end <= assignment.reached) continue
        const offsets = records.filter((offset) => offset >= assignment.reached)
        if (from === undefined) {
          const records = offsets.map((at) => ({ offset: BigInt(at), value: Buffer.from(`${at}`) }))
          this.#stream.send('data', { assignmentId, records, nextOffset: BigInt(end) })
        } else {
          const fromOffset = BigInt(Math.max(from, assignment.reached))
          this.#stream.send('gap', { assignmentId, fromOffset, toOffset: BigInt(end) })
        }
        if (offsets.length > 0) assignment.recordsEnd = offsets.at(-1) + 1
        assignment.reached = end
      }
    }
  }

  #isReleased(partition) {
    const { revoked, committed } = this.partition(partition)
    return revoked.isAcknowledged || committed >= revoked.recordsEnd
  }
}
